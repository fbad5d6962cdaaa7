"""The dashboard in Chromium, before real nodes and below a proxy's path: `tox -e browser`."""

import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from urllib.parse import urlencode

import pytest
from node_cores.health_views import SITUATIONS, assert_command_and_metrics_agree, published
from node_cores.wide_world import WideWorld
from playwright.sync_api import BrowserContext, Page, expect
from real_nodes.browser import in_module, open_tab, open_window, refresh

import rewind
from rewind import NewEvent
from rewind_cluster.util.formatting import format_bytes
from rewind_node.admin.browsing import PAGE
from rewind_node.health.status import status
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import LocalCluster

MARKUP = "<img src=x onerror=alert(1)></script>&amp;#?'\""
BINARY = bytes(range(256)) * 4096
SMALL_TARGETS = """[...document.querySelectorAll("a[href], button, select, summary, input:not(#follow), .button")]
    .filter(it => it.getClientRects().length && it.getBoundingClientRect().height < 39.5)
    .map(it => it.outerHTML.slice(0, 80))"""
HEADERS = {
    "well": "All is well",
    "alert": "Serving, and an alert needs attention",
    "attention": "Serving, and needs attention",
    "unavailable": "1 partition without a leader",
    "cut_off": "This node is cut off",
    "no_cluster": "Not bootstrapped yet",
}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("nodes"), nodes=4, port_base=free_port_base(4)) as cluster:
        cluster.start()
        cluster.wait_ready()
        with rewind.connect(f"rewind://{cluster.servers}/default") as store:
            store.append("long", [NewEvent("Counted", b'{"n":%d}' % (2**63 + number)) for number in range(1, 61)])
            with store.group("mailer") as group:
                next(group).park(MARKUP)
                next(group).nack(retry_after=3000)
            store.create_context("ledger", ordered=True)
            store.set_retention("ledger", max_age=timedelta(hours=36))
            store.with_context("ledger").append("entry", [NewEvent("Booked", b"")] * 3)
            store.append("person", [NewEvent("Said", word) for word in (b"one", b"two", b"three")])
            store.erase("person", [3])
            store.truncate_stream("person", 2, force=True)
            store.append(MARKUP, NewEvent(MARKUP, f"{MARKUP}\u202e".encode(), metadata={MARKUP: MARKUP}, tags=[MARKUP]))
            store.append("effect", NewEvent("Caused", b"", metadata={"causation_id": f"{MARKUP}:1"}, tags=[MARKUP]))
            store.append("W" * 255, NewEvent("W" * 255, BINARY))
            for append in [store.submit(f"order-{number}", NewEvent("Placed", b"")) for number in range(10_000)]:
                append.result()
        yield cluster


@pytest.fixture(scope="module")
def window(nodes) -> Iterator[BrowserContext]:
    with open_window(nodes.nodes[0]) as window:
        yield window


@pytest.fixture
def page(window, nodes) -> Iterator[Page]:
    with open_tab(window, nodes.nodes[0]) as page:
        yield page


def test_the_cluster_is_shown_with_its_rate_disk_space_and_groups(page):
    expect(page.locator(".node")).to_contain_text(["free"] * 4)
    expect(page.locator("#groups [data-column=parked]")).to_have_text("1")
    expect(page.locator("#groups [data-column=members]")).to_have_text("0")
    expect(page.locator(".node .pairs")).to_contain_text(["commit"] * 4)
    expect(page.locator("#partitions .rate").last).to_have_text(re.compile(r"\d"))
    expect(page.locator("#settings")).to_contain_text("open to everybody")
    expect(page.locator("#line")).not_to_have_attribute("d", "")


def test_the_nodes_are_links_only_where_no_proxy_is_before_the_page(page, nodes):
    expect(page.locator(".node a")).to_have_count(4)
    expect(page.locator(".node a[href]")).to_have_count(0)

    page.unroute("**/*")
    page.goto("/")

    expect(page.locator(".node a").last).to_have_attribute("href", f"http://{nodes.nodes[3].http_address}/")


@pytest.mark.parametrize(("count", "name"), [(3, "{}"), (6, "rewind-{}.prod.example.com"), (24, "{}")])
def test_each_partition_shows_its_leader_and_the_zones_without_scrolling_sideways(page, count, name):
    world = WideWorld(count, partitions=count).bootstrap()
    world.wait(1_500_000)
    document = status(world.hosts[0].node.state)
    for node in document["nodes"]:
        node["name"] = name.format(node["name"])
    page.set_viewport_size({"width": 1280, "height": 1000})

    page.route("**/api/status*", lambda route: route.fulfill(json=document))
    page.reload()

    expect(page.locator("#partitions .leader")).to_have_count(count + 1)
    assert page.evaluate("[...document.querySelectorAll('.scroll')].every(it => it.scrollWidth <= it.clientWidth)")
    zones = page.locator("#columns" if count == 3 else "#partitions tr:last-child").locator(".zone")
    expect(zones).to_have_text(["zone-0", "zone-1", "zone-2"])


@pytest.mark.usefixtures("quiet_logs")
@pytest.mark.parametrize("situation", SITUATIONS)
def test_the_command_the_metrics_and_the_page_show_the_same_verdict_and_lines(page, situation):
    taken = published(situation)
    document = taken["status"]
    ThreadPoolExecutor(1).submit(assert_command_and_metrics_agree, situation, taken).result()  # This thread has a loop.

    page.route("**/api/status*", lambda route: route.fulfill(json=document))
    page.reload()

    expect(page.locator("#health")).to_have_text(header := HEADERS[document["health"]])
    expect(page).to_have_title("Rewind" if document["health"] == "well" else f"{header} · Rewind")
    expect(page.locator("#health .up")).to_have_count(int(document["health"] == "well"))
    notes = [line for line in document["notes"] if line not in document["alerts"]]
    for kind in "attention", "alerts", "work", "notes", "security":
        lines = notes if kind == "notes" else document[kind]
        assert page.locator(f"#{kind} p").all_text_contents() == [line.replace("`", "") for line in lines]
        assert page.locator(f"#{kind} code").all_text_contents() == re.findall(r"`(.+?)`", "\n".join(lines))
    assert ("Stop no node" in page.inner_text("#cluster")) == (not document["well"])
    is_marked = page.locator("#figures div:has-text('last backup') .bad").count()
    assert is_marked == document["alert_topics"].count("backup")


def test_sizes_are_rounded_as_the_commands_round_them(page):
    sizes = [0, 999, 1000, 3420, 999_000, 999_001, 1_200_000, 999_999_999, 1_260_000_000, 1234 * 10**9]

    assert in_module(page, "formats", "({bytes}, sizes) => sizes.map(bytes)", sizes) == list(map(format_bytes, sizes))


def test_one_of_ten_thousand_streams_is_found(page):
    page.click("#to-events")
    page.get_by_text("More streams").click()
    expect(page.locator("#streams a")).to_have_count(2 * PAGE)

    page.fill("#prefix", "order-777")

    expect(page.locator("#streams bdi")).to_have_text(["order-777", *(f"order-777{digit}" for digit in range(10))])


def test_a_stream_is_read_and_an_event_has_an_address_and_keeps_its_numbers(page):
    page.goto("#events?stream=long")
    page.get_by_text("Older events").click()
    expect(page.locator("summary")).to_have_count(60)

    page.fill("#version", "7")
    page.press("#version", "Enter")
    page.reload()

    expect(page.locator("pre")).to_have_text(f'{{ "n": {2**63 + 7} }}')


def test_the_link_on_an_id_shows_no_other_event_of_the_same_version(page):
    page.goto("#events?stream=order-2&version=1")
    page.click(".event a.id")
    page.reload()
    expect(page.locator(".event")).to_be_visible()

    page.goto(page.url.replace("time=2", "time=1"))  # A link to an earlier life of the stream has an earlier time.

    expect(page.locator("#events .hint")).to_have_text("That event was deleted or has expired.")
    expect(page.locator("details[open]")).to_have_count(0)
    page.press("#version", "Enter")
    expect(page.locator(".event")).to_be_visible()


def test_a_page_of_only_deleted_streams_is_not_taken_for_the_end(page):
    empty = {"streams": [], "more": True, "next": "order-9998", "missing_partitions": []}
    page.route("**/api/streams?context=default", lambda route: route.fulfill(json=empty))
    page.click("#to-events")
    expect(page.locator("#streams .hint")).to_contain_text("Only deleted")

    page.get_by_text("More streams").click()

    expect(page.locator("#streams bdi")).to_have_text(["order-9999", "person"])


def test_deleted_events_and_the_wait_for_their_removal_are_shown(page):
    page.goto("#events?stream=person")
    expect(page.locator("summary")).to_contain_text(["$truncated", "$erased", "erased", "two"])
    expect(page.locator("#events .hint")).to_have_text("Earlier events were deleted or have expired.")

    waiting = [{"partition": 1, "since": "2020-01-01T00:00:00Z", "age_s": 90, "stage": "no-space", "nodes": ["n2"]}]
    page.route(
        "**/api/status*",
        lambda route: route.fulfill(json=page.request.get("/api/status").json() | {"deletions": {"waiting": waiting}}),
    )
    page.goto("#")
    expect(page.locator("#partitions")).to_contain_text("deleted data waits for disk space (n2)")
    expect(page.locator("#figures")).to_contain_text("deleted datawaits")


def test_a_node_that_is_cut_off_says_that_it_shows_only_its_own_view(page):
    expect(page.locator(".node")).to_have_count(4)
    expect(page.locator("#cut-off")).to_be_hidden()
    status = page.request.get("/api/status").json() | {"cut_off": True, "health": "cut_off"}
    for node in status["nodes"][1:]:
        node["state"] = "down"

    page.route("**/api/status*", lambda route: route.fulfill(json=status))
    refresh(page)

    expect(page.locator("#health")).to_have_text("This node is cut off")
    expect(page.locator("#cut-off")).to_contain_text("n1 does not reach n2, n3, n4")
    expect(page.locator("#figures")).to_contain_text("nodes reached1 of 4")


def test_events_are_found_by_type_page_by_page_and_by_local_time(page):
    page.goto("#events")
    page.fill("#type", "Counted")
    page.press("#type", "Enter")
    expect(page.locator("summary b")).to_have_text(["Counted"] * PAGE)
    page.get_by_text("Older events").click()
    expect(page.locator("summary code")).to_have_text([f'{{"n":{2**63 + number}}}' for number in range(60, 0, -1)])
    second = page.locator("summary time").first.inner_text().replace(" ", "T").removesuffix(":00")

    page.fill("#until", "2020-01-01T05:30")
    page.click("#filter button")
    expect(page.locator("#events .hint")).to_have_text("No event matches.")
    assert "until=2020-01-01T00%3A00" in page.url

    page.fill("#until", second)
    page.click("#filter button")
    page.reload()
    expect(page.locator("summary")).to_have_count(PAGE)
    expect(page.locator("#until")).to_have_value(second)


def test_a_search_that_stopped_early_says_so_and_continues(page):
    stopped = {"more": True, "stopped_early": True, "next": f"{2**63}-0", "searched_to": "2041-01-01T00:00Z"}
    page.route(
        "**/api/latest?*type=Caused",
        lambda route: route.fulfill(json={"events": [], "missing_partitions": [], **stopped}),
    )
    page.goto("#events?type=Caused")
    expect(page.locator("#events .hint")).to_contain_text("stopped early, at 2041-01-01 05:30")

    page.get_by_text("Search further").click()

    expect(page.locator("summary b")).to_have_text(["Caused"])


def test_a_cause_and_a_tag_are_links_whatever_their_text(page):
    page.goto("#events?stream=effect&version=1")
    expect(page.locator(".event .unsure")).to_contain_text("unsure")
    page.get_by_role("link", name=f"{MARKUP}:1").click()
    expect(page.locator("#stream")).to_have_text(MARKUP)
    expect(page.locator(".event dl")).to_contain_text("partition")

    page.click("a.tag")

    expect(page.locator("summary a")).to_have_text(["effect", MARKUP])
    expect(page.locator("#tag")).to_have_value(MARKUP)
    expect(page.locator("img")).to_have_count(0)


def test_a_group_leads_to_its_oldest_unsettled_event(page):
    oldest = page.locator("[data-column='oldest unsettled']")
    expect(oldest).to_have_text(re.compile(r"long \d+ \w+ old, 1 failed attempt, retry in \d+ min"))

    oldest.locator("a").click()

    expect(page.locator("summary code").first).to_contain_text(str(2**63 + 2))


def test_contexts_are_listed_with_usage_positions_and_retention(page):
    page.click("#to-contexts")
    expect(page.locator("#stored [data-column=retention]")).to_have_text(["forever", "36 h"])
    expect(page.locator("#stored [data-column=positions]").last).to_have_text("3")
    expect(page.locator("#stored [data-column=stored]")).to_have_text([re.compile(r"^[\d.]+ M?B$")] * 2)
    expect(page.locator("#stored [data-column=appended] div").last).to_have_text("1 append")

    page.get_by_role("link", name="ledger").click()

    expect(page.locator("summary b")).to_have_text(["Booked"] * 3)


@pytest.mark.parametrize("width", [768, 1280])
def test_a_long_name_and_both_limits_of_retention_fit_the_table_of_contexts(page, width):
    answer = page.request.get("/api/positions").json()
    answer["contexts"][0] |= {"context": "customer_notifications", "max_age_seconds": 7776000, "max_events": 10**6}
    page.route("**/api/positions*", lambda route: route.fulfill(json=answer))
    page.set_viewport_size({"width": width, "height": 800})

    page.click("#to-contexts")

    long, short = (page.locator("#stored bdi").nth(each).bounding_box() for each in (0, 1))
    assert long["height"] == short["height"]
    assert page.locator("#stored .scroll").evaluate("it => it.scrollWidth <= it.clientWidth")


def test_text_stays_text(page):
    page.click("#to-events")
    page.locator("#streams a").first.click()
    page.click("summary:not(.with-stream)")

    expect(page.locator("pre").first).to_have_text(MARKUP + r"\u202e")
    expect(page.locator("#reader bdi")).to_have_text([MARKUP] * 4)
    expect(page.locator("img")).to_have_count(0)


def test_the_count_of_parked_events_leads_to_them_and_their_reasons_stay_text(page):
    page.click("#groups [data-column=parked] a")

    expect(page.locator(".reason bdi")).to_have_text(MARKUP)
    expect(page.locator("#events .hint code")).to_have_text("rewind --context default group replay mailer")
    expect(page.locator("img")).to_have_count(0)


@pytest.mark.parametrize(("address", "kind"), [("#events", "Latest"), ("#events?stream=order-1", "InStream")])
def test_follow_shows_an_append_but_pauses_while_an_event_is_open(page, nodes, address, kind):
    page.goto(address)
    page.locator("summary b").first.click()
    page.wait_for_selector(".event")

    append = ["--servers", nodes.servers, "append", "order-1", "--type", kind, "--data", "{}"]
    subprocess.run([sys.executable, "-m", "rewind", *append], check=True)
    refresh(page)

    expect(page.locator("#newest")).to_have_text("1 newer event")
    expect(page.locator("details").first.locator(".event")).to_be_visible()
    page.locator("summary b").first.click()
    page.mouse.move(0, 0)
    expect(page.locator("summary b").first).to_have_text(kind)


def test_the_longest_names_and_the_largest_event_fit_a_phone_and_can_be_saved(page):
    page.set_viewport_size({"width": 320, "height": 600})
    largest = f"#events?{urlencode({'stream': 'W' * 255, 'version': 1})}"

    for address, awaited in (
        ("#", ".node"),
        ("#contexts", "#stored a"),
        ("#events", "#streams a"),
        ("#events?latest=1", "summary"),
        ("#events?group=mailer", ".reason"),
        (largest, "pre"),
    ):
        page.goto(address)
        page.wait_for_selector(awaited)
        assert page.evaluate("document.documentElement.scrollWidth") == 320
        assert page.evaluate(SMALL_TARGETS) == [], address
    assert page.locator("#version").bounding_box()["width"] > 100
    with page.expect_download() as saving:
        page.get_by_role("button", name="Save").click()

    assert saving.value.path().read_bytes() == BINARY


def test_on_a_phone_a_group_s_values_stand_on_one_baseline_in_each_line(page):
    page.set_viewport_size({"width": 390, "height": 800})
    expect(page.locator("[data-column='oldest unsettled']")).to_contain_text("old")
    bottoms = """cells => cells.map(cell => {
        const range = new Range();
        range.selectNodeContents(document.createTreeWalker(cell, NodeFilter.SHOW_TEXT).nextNode());
        return Math.round(range.getBoundingClientRect().bottom);
    })"""

    context, members = page.locator("#groups :is([data-column=context], [data-column=members])").evaluate_all(bottoms)

    assert context == members


def test_back_returns_to_the_same_place(page):
    page.goto("#events")
    for count in (2, 3):
        page.get_by_text("Older events").click()
        expect(page.locator("summary")).to_have_count(count * PAGE)
    link = page.locator("summary a").nth(120)
    link.scroll_into_view_if_needed()
    stream, box = link.inner_text(), link.bounding_box()
    link.click()
    expect(page.locator("#stream")).to_have_text(stream)

    page.go_back()

    expect(link).to_be_in_viewport()
    assert (link.inner_text(), link.bounding_box()) == (stream, box)


def test_the_keyboard_keeps_its_focus_through_a_refresh_and_can_skip_the_streams(page):
    page.focus("#groups [data-column=parked] a")
    expect(page.locator("[data-column='oldest unsettled']")).to_contain_text("old")
    status = page.request.get("/api/status").json()
    status["groups"][0]["lag"] = 7
    status["groups"].insert(0, {**status["groups"][0], "group": "first"})
    page.route("**/api/status*", lambda route: route.fulfill(json=status))
    refresh(page)
    expect(page.locator("#groups [data-column=lag]")).to_have_text(["7", "7"])

    page.keyboard.press("Enter")
    expect(page.locator("#stream")).to_have_text("Group mailer")
    expect(page.locator(".reason")).to_be_visible()
    page.focus("#latest")
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")

    expect(page.locator("summary").first).to_be_focused()


def test_the_menu_names_an_unknown_context_and_a_typed_type_may_end_in_a_space(page):
    page.goto("#events?context=nowhere")
    expect(page.locator("#events")).to_contain_text("there is no context 'nowhere'")
    expect(page.locator("#context")).to_have_value("nowhere")

    page.select_option("#context", "ledger")
    page.fill("#type", "Booked ")
    page.press("#type", "Enter")

    expect(page.locator("#stream")).to_have_text("Matching events")
    expect(page.locator("summary b")).to_have_text(["Booked"] * 3)


def test_the_page_asks_for_a_token_where_the_node_wants_one(page):
    def guard(route):
        if route.request.headers.get("rewind-authorization") == "Bearer reading":
            route.fallback()
        else:
            route.fulfill(status=401, json={"error": "this request needs a token"})

    page.route("**/api/{contexts,streams}*", guard)
    page.click("#to-events")
    expect(page.locator("#refusal")).to_have_text("this request needs a token")

    page.fill("#token", "wrong")
    page.press("#token", "Enter")
    expect(page.locator("#token")).to_be_focused()
    page.fill("#token", " reading ")
    page.press("#token", "Enter")

    expect(page.locator("#streams a")).to_have_count(PAGE)
    expect(page.locator("#unlock")).to_be_hidden()
    expect(page.locator("#to-events")).to_be_focused()


def test_a_dead_node_is_shown_and_the_page_says_when_its_own_is_gone(page, nodes):
    nodes.kill(nodes.node("n3"))
    expect(page.locator(".node.down a")).to_have_text("n3")
    expect(page.locator("#attention")).to_contain_text("is down")
    expect(page.locator("#history")).to_contain_text("n3 is down")

    nodes.kill(nodes.node("n1"))
    expect(page.locator("#silence")).to_contain_text("does not answer")

    for name in ("n1", "n3"):
        nodes.start_node(nodes.node(name))
    expect(page.locator("#health")).to_have_text("All is well")
