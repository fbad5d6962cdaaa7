"""The examples of `docs/develop/sql.md` give the answers that it shows."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import polars as pl

from rewind import NewEvent

PAGE = Path(__file__).parents[4] / "docs" / "develop" / "sql.md"


def test_the_examples_give_the_answers_that_the_page_shows(cluster, run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    blocks = re.findall(r'```(\w+) title="\w+"\n(.*?)```', PAGE.read_text(encoding="utf-8"), re.DOTALL)

    def output_of(command):
        program, *words = shlex.split(command)
        if program == "rewind-node":
            return subprocess.check_output([sys.executable, "-m", "rewind_node", *words], text=True)
        code, output, errors = run(*words)
        assert code == 0, errors
        return output

    for language, text in blocks:
        if language == "python":
            exec(text.replace("127.0.0.1:7070", cluster.url), {})  # noqa: S102 - the manual's example
        elif language == "console":
            command, answer = re.fullmatch(r'\$ (.*?".*?")\n(.*)', text, re.DOTALL).groups()
            assert [line.rstrip() for line in output_of(command).splitlines()] == answer.splitlines()
        else:
            for command in text.splitlines():
                output_of(command)
    assert len(blocks) == 9


def test_the_expressions_in_the_text_work(store, run, query, tmp_path):
    store.append("a", [NewEvent("T", b'{"owner":"Ada","amount":12345678901234567.89}'), NewEvent("T", b"NaN")])
    run("export", "--parquet", tmp_path)
    text = PAGE.read_text("utf-8") + (PAGE.parents[1] / "reference/edge-cases.md").read_text("utf-8")
    copy = f"{tmp_path}/*/*.parquet"
    exact, where, owners = (re.search(f"`({start}.*?)`", text)[1] for start in ("json_transform", "where ", r"frame\["))

    assert query(f"from '{copy}' select {exact}::varchar as a order by version")[0]["a"][:20] == "12345678901234567.89"
    assert query(f"from '{copy}' select version {where}") == [{"version": 2}]
    assert eval(owners, {"polars": pl, "frame": pl.read_parquet(copy)})[0] == "Ada"  # noqa: S307
