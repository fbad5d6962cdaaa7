"""The files that the manual has a reader open, to follow an append, are there and say what they own."""

import ast
import re

from manual import ROOT, manual_text


def test_each_step_of_an_append_is_where_the_manual_says() -> None:
    steps = re.findall(r"^\| \d+ \| `([a-z_/]+\.py)` \| `(\w+)` \|", manual_text(), re.MULTILINE)

    modules = {path: ast.parse((ROOT / path).read_text("utf-8")) for path, _ in steps}

    assert len(steps) > 10
    assert [path for path, module in modules.items() if not ast.get_docstring(module)] == []
    for path, function in steps:
        assert function in {node.name for node in ast.walk(modules[path]) if isinstance(node, ast.FunctionDef)}, path
