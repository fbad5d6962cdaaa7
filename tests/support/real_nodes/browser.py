"""Chromium before a node's dashboard, which it reaches below a proxy's path."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Browser, BrowserContext, Page, expect, sync_playwright

from rewind_node.tools.local.local_cluster import LocalNode

expect.set_options(timeout=60_000)


@contextmanager
def open_browser() -> Iterator[Browser]:
    """Start the machine's Chromium."""
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu"])


@contextmanager
def open_window(node: LocalNode) -> Iterator[BrowserContext]:
    """Open a window, which takes seconds. Tests can share it, because the dashboard stores nothing in the browser."""
    with open_browser() as browser:
        window = browser.new_context(base_url=f"http://{node.http_address}/rewind", timezone_id="Asia/Kolkata")
        window.new_page()  # The window would close with its last tab.
        yield window


@contextmanager
def open_tab(window: BrowserContext, node: LocalNode) -> Iterator[Page]:
    """Open the dashboard. It must ask for nothing beside its path, and break no rule of its own."""
    root, faults = f"http://{node.http_address}/", []

    def proxy(route):
        if route.request.url.startswith(f"{root}rewind"):
            route.continue_(url=root + route.request.url.removeprefix(f"{root}rewind").lstrip("/"))
        else:
            faults.append(route.request.url)
            route.abort()

    with window.new_page() as page:
        page.route("**/*", proxy)
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.on("console", lambda line: "Content Security" in line.text and faults.append(line.text))
        page.goto("#")
        yield page
    assert faults == []


def refresh(page: Page) -> None:
    """Let each visible pane read now, as it does after its pause, and wait for the end of that."""
    in_module(page, "panes", "({panes}) => Promise.all(panes.filter(pane => pane.isVisible).map(pane => pane.read()))")


def in_module(page: Page, name: str, function: str, argument: object = None) -> object:
    """Call a JavaScript function with the exports of one of the page's modules, and an argument."""
    return page.evaluate(f"async argument => ({function})(await import('{name}.js'), argument)", argument)


def stop_refreshing(page: Page) -> None:
    """Let each visible pane read now, and then only when the user asks for it."""
    in_module(page, "panes", "({panes}) => panes.forEach(pane => pane.pauseMs = () => Infinity)")
    refresh(page)
