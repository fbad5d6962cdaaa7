"""The manual's pages on `rewind.app`, and the shop, run as they are written."""

import inspect
import os
import re
import runpy
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from rewind import app

ROOT = Path(__file__).parents[3]


@pytest.mark.slow
def test_the_examples_of_the_pages_run(url, tmp_path, monkeypatch):
    names = ("commands", "long-streams", "projections", "timers")
    pages = [(ROOT / f"docs/develop/{name}.md").read_text("utf-8") for name in names]
    blocks = re.findall(r"```python.*?\n(.*?)```", "".join(pages), re.DOTALL)
    deleted = (ROOT / "docs/reference/deleted-events.md").read_text("utf-8")
    blocks.append(re.search(r'title="projection"\n(.*?)```', deleted, re.DOTALL)[1])
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("REWIND_SERVERS", url)
    Path("pages.py").write_text("".join(blocks), "utf-8")

    with runpy.run_path("pages.py")["store"] as store:
        assert len(list(store.streams())) == 8


def test_the_examples_of_reactors_run(store, tmp_path, monkeypatch):
    blocks = re.findall(r"```python.*?\n(.*?)```", (ROOT / "docs/develop/reactors.md").read_text("utf-8"), re.DOTALL)
    monkeypatch.chdir(tmp_path)
    Path("page.py").write_text("".join(blocks), "utf-8")

    page = runpy.run_path("page.py", {"store": store, "CartOrdered": SimpleNamespace, "reserve_many": dict})

    assert [event.type for event in store.read("payment-order-1")] == ["Charged"]
    cart = SimpleNamespace(lines=[SimpleNamespace(item="pen", count=count) for count in (5, 1)])
    assert page["react_to_lines"](cart, None)["stock-pen"]() == {"count": 6}
    assert page["react_to_lines"](app.Tombstone("$erased", {1}), None) == {}
    assert page["finish"]("GaveUp") == [page["RefundRequested"]()]


@pytest.mark.slow
def test_the_django_test_of_the_manual_passes(tmp_path):
    page = (ROOT / "docs/develop/django.md").read_text("utf-8")
    files = dict(re.findall(r'title="shop/(.*?)"\n(.*?)```', page, re.DOTALL)) | {
        "__init__.py": "",
        "models.py": "from django.db.models import *\nclass Invoice(Model): cents = IntegerField()",
        "urls.py": "from django.urls import path\nfrom shop.views import place\n"
        "urlpatterns = [path('orders/<number>', place)]",
        "settings.py": "INSTALLED_APPS, ROOT_URLCONF, SECRET_KEY = ['shop'], 'shop.urls', 'test'\n"
        "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3'}}",
    }
    (tmp_path / "shop").mkdir()
    for name, text in files.items():
        (tmp_path / "shop" / name).write_text(text, "utf-8")

    command = [sys.executable, "-m", "django", "test", "--settings=shop.settings"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert (result.returncode, "Ran 1 test" in result.stderr) == (0, True), result.stderr


@pytest.mark.slow
def test_the_shop_shows_an_order_and_forgets_its_buyer(url, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    runpy.run_path(str(ROOT / "client/examples/shop.py"))["main"](["--servers", url])

    assert capsys.readouterr().out == "Ada Placed\nReserved\nAda Paid\nNone Paid\n"


@pytest.mark.parametrize("name", ["Commands", "Projection", "Reactor", "Timers"])
def test_the_asyncio_classes_have_the_same_methods_and_arguments(name):
    def methods(cls):
        return {
            method: [(each.name, each.kind, each.default) for each in inspect.signature(function).parameters.values()]
            for method, function in inspect.getmembers(cls, inspect.isfunction)
            if method == "__init__" or not method.startswith("_")
        }

    assert methods(getattr(app, name)) == methods(getattr(app, f"Async{name}"))


@pytest.mark.slow
def test_the_asyncio_test_of_the_manual_passes(tmp_path):
    page = (ROOT / "docs/develop/testing.md").read_text("utf-8")
    (tmp_path / "test_counting.py").write_text(re.search(r'"test_counting.py"\n(.*?)```', page, re.DOTALL)[1], "utf-8")

    command = [sys.executable, "-m", "pytest", "-p", "pytest_asyncio.plugin"]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    assert (result.returncode, "2 passed" in result.stdout) == (0, True), result.stdout
