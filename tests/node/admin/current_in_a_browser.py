"""The dashboard in Chromium while the store changes: what it shows is current and exact. Run `tox -e browser`."""

import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest
from app_examples.domain import CODEC, Added, add, commands_on, ring
from playwright.sync_api import BrowserContext, Page, expect
from raw_protocol.groups import Member
from real_nodes.browser import in_module, open_tab, open_window, refresh, stop_refreshing
from real_nodes.keyed_cluster import KeyedCluster
from waiting import until

import rewind
from rewind import NewEvent
from rewind.app import Effects, Reactor, Timer, Timers, settle
from rewind_cluster.protocol.group_messages import Park
from rewind_node.admin.browsing import PAGE
from rewind_node.health.status import status

PERSON = NewEvent("Joined", b'{"name":"Ada","plan":"free"}', tags=["email:ada@example.com"])
AT = datetime(2999, 1, 1, tzinfo=UTC)
REQUEST = "<b>request & 5"


class Operator:
    """Changes a context of its own, from another thread, because Playwright runs an event loop in this one."""

    def __init__(self, nodes, thread, context):
        self.nodes, self.thread, self.context = nodes, thread, context
        self.admin("context", "create", context)
        self.token = json.loads(self.admin("token", "add", context, "--read", f"{context}*", "--json"))["token"]

    def admin(self, *words):
        return self.thread.submit(self.nodes.admin, *words).result()

    def command(self, *words):
        return self.admin("--context", self.context, *words)

    def call(self, work):
        def connected():
            with rewind.connect(f"rewind://{self.nodes.servers}/{self.context}", credentials=self.nodes.key) as store:
                return work(store)

        return self.thread.submit(connected).result()

    def append(self, stream, events):
        self.call(lambda store: store.append(stream, events))


@pytest.fixture(scope="module")
def nodes(tmp_path_factory) -> Iterator[KeyedCluster]:
    with KeyedCluster(tmp_path_factory.mktemp("nodes"), nodes=1) as cluster:
        cluster.serve().wait_secure()
        yield cluster


@pytest.fixture(scope="module")
def window(nodes) -> Iterator[BrowserContext]:
    with open_window(nodes.nodes[0]) as window:
        yield window


@pytest.fixture
def operator(nodes, request) -> Iterator[Operator]:
    with ThreadPoolExecutor(1) as thread:
        yield Operator(nodes, thread, f"shop-{request.session.items.index(request.node):02}")


@pytest.fixture
def page(window, nodes, operator) -> Iterator[Page]:
    """Return the Events view with a token that may read only the operator's context."""
    with open_tab(window, nodes.nodes[0]) as page:
        headers = {"Authorization": f"Bearer {operator.token}"}
        until(lambda: page.request.get("/api/contexts", headers=headers).ok, "the node knows the token")
        page.click("#to-events")
        page.fill("#token", operator.token)
        page.press("#token", "Enter")
        expect(page.locator("#events")).to_have_text(f"{operator.context} has no events.")
        yield page


def numbered(count, first=1):
    return [NewEvent("Counted", b"%d" % number) for number in range(first, first + count)]


def test_a_deleted_stream_shows_its_tombstone_when_it_is_clicked_again(page, operator):
    operator.append("person", PERSON)
    page.click("#latest")
    page.click("#streams a")
    expect(page.locator("summary")).to_contain_text(["Ada"])
    stop_refreshing(page)

    operator.command("delete", "person", "--yes")
    page.click("#streams a")

    expect(page.locator("summary b")).to_have_text(["$deleted"])
    assert "Ada" not in page.content()


@pytest.mark.parametrize("action", ["reopen", "save", "wait"])
def test_erased_fields_are_neither_shown_nor_saved(page, operator, action):
    operator.append("person", PERSON)
    page.goto("#events?stream=person&version=1")
    expect(page.locator(".event")).to_contain_text("ada@example.com")
    if action != "wait":
        stop_refreshing(page)

    operator.call(lambda store: store.erase_fields("person", [1], ["name", "$tags.email"]))
    if action == "reopen":
        page.click("summary b")
        expect(page.locator(".event")).to_have_count(0)
        page.click("summary b")
    elif action == "save":
        with page.expect_download() as saving:
            page.get_by_role("button", name="Save").click()
        assert saving.value.path().read_bytes() == b'{"plan":"free"}'

    expect(page.locator("pre")).to_have_text('{ "plan": "free" }')
    assert not re.search(r"Ada|ada@", page.content())


def test_new_events_streams_and_contexts_appear(page, operator):
    operator.append("counter", numbered(260))
    operator.admin("context", "create", f"{operator.context}-new")

    expect(page.locator("summary code")).to_have_text([str(number) for number in range(260, 260 - PAGE, -1)])
    expect(page.locator("#streams a")).to_have_text(["counter260"])
    expect(page.locator("#context option")).to_have_text([operator.context, f"{operator.context}-new"])


def test_a_full_context_and_a_deleted_one_are_shown_as_they_are_now(page, operator):
    operator.admin("context", "create", f"{operator.context}-old")
    operator.admin("context", "limit", operator.context, "--max-bytes", "10kB", "--rate", "1MB")
    page.click("#to-contexts")
    expect(page.locator("[data-column=appended]").first).to_contain_text("limit 1 MB/s per node")
    expect(page.locator("[data-column=stored]")).to_contain_text(["0 % of 10 kB", "0 B"])

    def is_refused():
        try:
            operator.append("large", NewEvent("Filled", bytes(11_000)))
        except rewind.RewindError:
            return True
        return False

    until(is_refused, "the context is full")
    operator.admin("context", "delete", f"{operator.context}-old", "--yes")

    refresh(page)
    expect(page.locator("[data-column=stored].bad")).to_have_text(re.compile(r"\d{3} % of 10 kB"))
    expect(page.locator("[data-column=refused]")).to_have_text(["1"])


def test_discarded_events_leave_the_page_of_their_group(page, operator):
    def park(store):
        store.append("counter", numbered(3))
        with store.group("mailer") as group:
            for _ in range(3):
                next(group).park("no address")

    operator.call(park)
    page.goto("#events?group=mailer")
    expect(page.locator(".reason")).to_have_count(3)

    operator.call(lambda store: store.discard_parked("mailer"))
    refresh(page)

    expect(page.locator("#events")).to_contain_text("mailer has no parked events.")


def test_a_pane_says_its_age_while_the_node_is_down_and_recovers_by_itself(page, operator, nodes):
    operator.append("counter", numbered(1))
    page.click("#latest")
    expect(page.locator("summary")).to_have_count(1)
    expect(page.locator("#events-age")).to_be_empty()

    nodes.kill(nodes.nodes[0])
    refresh(page)
    expect(page.locator("#events-age")).to_contain_text(re.compile(r"As of \d+ s ago"))
    expect(page.locator("summary")).to_have_count(1)
    page.click("#to-cluster")
    page.click("#to-events")
    expect(page.locator("#refusal")).to_contain_text("does not answer")
    nodes.start_node(nodes.nodes[0])

    expect(page.locator("summary")).to_have_count(1)
    expect(page.get_by_text("does not answer")).to_have_count(0)
    expect(page.locator("#events-age")).to_be_empty()


def test_all_that_was_loaded_goes_with_the_token_and_a_new_token_brings_it_back(page, operator):
    operator.append("person", PERSON)
    page.click("#latest")
    page.click("summary b")
    expect(page.locator(".event")).to_contain_text("Ada")

    operator.admin("token", "remove", operator.context)

    expect(page.locator("#refusal")).to_contain_text("does not know the token")
    assert not re.search(r"Ada|person", page.content())
    expect(page.locator("#context option")).to_have_count(0)
    added = json.loads(operator.admin("token", "add", operator.context, "--read", operator.context, "--json"))
    headers = {"Authorization": f"Bearer {added['token']}"}
    until(lambda: page.request.get("/api/contexts", headers=headers).ok, "the node knows the token")
    page.fill("#token", added["token"])
    page.press("#token", "Enter")
    expect(page.locator("#streams bdi")).to_have_text(["person"])
    expect(page.locator("#unlock")).to_be_hidden()


def test_the_cluster_goes_when_its_status_is_refused_and_a_reload_brings_it_back(page):
    page.click("#to-cluster")
    expect(page.locator(".node")).to_have_count(1)

    page.route("**/api/status*", lambda route: route.fulfill(status=401, json={"error": "no such token"}))
    refresh(page)

    expect(page.locator("#silence")).to_have_text("no such token. Then reload this page.")
    assert "127.0.0.1" not in page.locator("#cluster").inner_html()
    page.unroute("**/api/status*")
    page.reload()
    expect(page.locator(".node")).to_have_count(1)


def test_metadata_is_shown_as_the_command_prints_it(page, operator):
    metadata = {"id": 1234567890123456789, "text": "1234567890123456789", "price": 10.0, "huge": 1e20, "10": 1, "2": 2}
    operator.append("order", NewEvent("Priced", b"", metadata=metadata | {"$cause": "timer"}))
    printed = operator.command("read", "order")

    page.goto("#events?stream=order&version=1")

    assert json.dumps(metadata) in printed
    expect(page.locator("pre").last).to_have_text(f"{{ {json.dumps(metadata)[1:-1]} }}")


def test_figures_that_lack_a_partition_are_marked(page, make_cluster, named):
    cluster = make_cluster(3, factor=1).start()
    for stream in ("far", "by"):
        cluster.client(stream).append(stream, named("a", "b", "c"))
        member = Member(cluster.client(f"member-{stream}"), cluster.partition_of(stream))
        member.await_claim()
        member.settle(parks=[Park(1, 2, "no address")])
    holder, other = (cluster.leader(cluster.partition_of(stream)) for stream in ("far", "by"))
    cluster.turns(1100)  # Each node reports to the others.
    page.route("**/api/status*", lambda route: route.fulfill(json=status(other.state)))
    page.click("#to-cluster")
    figures = page.locator("#groups :is([data-column=lag], [data-column=parked])")
    expect(figures).to_have_text(["4", "2"])
    assert "≥" not in page.inner_text("#cluster")

    holder.crash()
    cluster.turns(1100)
    refresh(page)

    expect(figures).to_have_text(["≥ 2", "≥ 1"])
    expect(page.locator("#figures")).to_contain_text(re.compile(r"one copy≥.*all groups≥\s2"))
    expect(page.locator("#unreported")).to_contain_text(f"without a leader: {cluster.partition_of('far')}")


def test_an_event_without_its_id_is_not_called_erased(page, operator):
    operator.append("person", [NewEvent("Seen", b"", metadata={"by": "door"}, tags=["room:1"])] * 2)
    operator.call(lambda store: (store.erase_fields("person", [1], ["$id"]), store.erase("person", [2])))

    page.goto("#events?stream=person&version=2")

    expect(page.locator("summary i")).to_have_text(["erased", "fields erased"])


def test_a_refresh_keeps_the_scroll_position_the_focus_the_selection_and_what_is_typed(page, operator):
    operator.append("counter", numbered(PAGE))
    page.click("#latest")
    expect(page.locator("summary")).to_have_count(PAGE)
    page.fill("#type", "Half typ")
    row = page.locator("summary").nth(40)
    row.focus()
    row.locator("code").evaluate("code => getSelection().selectAllChildren(code)")
    place = "[scrollY, document.activeElement.textContent, `${getSelection()}`, document.getElementById('type').value]"
    before = page.evaluate(place)

    operator.append("counter", numbered(5, PAGE + 1))
    operator.call(lambda store: store.erase("counter", [11]))
    refresh(page)

    expect(page.locator("summary i")).to_have_text(["erased"])
    assert page.evaluate(place) == before
    assert (before[0] > 0, before[2:]) == (True, ["10", "Half typ"])
    page.get_by_role("button", name="6 newer events").click()
    expect(page.locator("summary b").first).to_have_text("$erased")


@pytest.mark.parametrize(("address", "many"), [("#events?latest=1", "≥ 50"), ("#events?stream=counter", "64")])
def test_new_events_wait_while_the_pointer_is_over_the_list_but_erased_content_goes(page, operator, address, many):
    operator.append("counter", numbered(5))
    page.goto(address)
    (row := page.locator("summary code", has_text="3")).hover()
    box = row.bounding_box()

    operator.append("counter", numbered(3, 6))
    operator.call(lambda store: store.erase("counter", [5]))
    refresh(page)
    expect(page.locator("#newest")).to_have_text("4 newer events")
    expect(page.locator("summary").first).to_contain_text("erased")
    operator.append("counter", numbered(60, 9))
    refresh(page)
    expect(page.locator("#newest")).to_have_text(f"{many} newer events")

    page.mouse.click(box["x"] + 5, box["y"] + 5)
    expect(page.locator(".event pre")).to_have_text("3")
    page.mouse.click(box["x"] + 5, box["y"] + 5)
    page.mouse.move(0, 0)
    expect(page.locator("summary code").first).to_have_text("68")


def test_new_streams_wait_while_the_pointer_is_over_their_list(page, operator):
    operator.append("b", PERSON)
    page.hover("#streams a")

    operator.append("a", PERSON)
    refresh(page)

    expect(page.locator("#streams > *")).to_have_text(["b1", "1 new stream will appear."])
    page.mouse.move(0, 0)
    expect(page.locator("#streams bdi")).to_have_text(["a", "b"])


def test_a_held_list_stays_still_at_every_width(page, operator):
    operator.append("counter", numbered(9))
    page.goto("#events?stream=counter")
    expect(page.locator("summary")).to_have_count(9)
    page.uncheck("#follow")
    stop_refreshing(page)
    # Between the page's media queries, the body's width stands for the window's, which is slow to change.
    tops = """([first, last]) => Array.from({length: last - first + 1}, (_, more) => {
        document.body.style.width = `${first + more}px`;
        return document.querySelector("summary").getBoundingClientRect().top + scrollY;
    })"""

    def top_by_width():
        found = {}
        for first, last in (390, 720), (721, 928), (929, 1280):
            page.set_viewport_size({"width": last, "height": 800})
            found |= enumerate(page.evaluate(tops, [first, last]), first)
        return found

    before = top_by_width()
    operator.append("counter", numbered(1000, 10))
    alerting = page.request.get("/api/status").json() | {"health": "alert"}
    page.route("**/api/status*", lambda route: route.fulfill(json=alerting))
    refresh(page)

    expect(page.locator("#newest")).to_have_text("1,000 newer events")
    assert top_by_width() == before


def test_a_selection_from_the_title_holds_the_events_and_the_focus_holds_the_streams(page, operator):
    operator.append("z", numbered(2))
    page.goto("#events?stream=z")
    refresh(page)
    page.mouse.move(0, 0)
    page.focus("#skip")
    page.keyboard.press("Tab")
    page.locator("summary code").first.evaluate("code => getSelection().setBaseAndExtent(stream, 0, code, 1)")

    streams = ["z", *(f"a{number}" for number in range(PAGE + 1))]
    operator.call(lambda store: [each.result() for each in [store.submit(name, PERSON) for name in streams]])
    refresh(page)

    expect(page.locator("#newest")).to_have_text("1 newer event")
    expect(page.locator("#streams .hint")).to_have_text("≥ 50 new streams will appear.")
    expect(page.locator("#streams :focus bdi")).to_have_text("z")


def test_one_slow_answer_does_not_put_off_the_next_read_but_two_do(page):
    pauses = """async ({panes}) => {
        const pane = panes.find(pane => pane.id === "events"), {load, pauseMs} = pane, pauses = [];
        let now = Date.now();
        Date.now = () => now;
        pane.pauseMs = tookMs => (pauses.push(pauseMs(tookMs)), Infinity);
        for (const tookMs of [0, 1200, 1200]) {
            pane.load = (...given) => load(...given).finally(() => now += tookMs);
            await pane.read();
        }
        return pauses;
    }"""

    assert in_module(page, "panes", pauses) == [5000, 5000, 12_000]


def run_request(store):
    """Run a request that two reactors, a timer and an effect follow. The effect's context has an unrelated `order`."""
    billing = store.with_context(store.create_context(f"{store._target.context}-billing").name)
    commands, options = commands_on(store), {"after": None}
    commands_on(billing).execute("order", add(0))
    with rewind.app.metadata(correlation_id=REQUEST):
        commands.execute("cart", add(1))
        commands.execute("order", add(2))
    commands.execute("other", add(0), metadata={"correlation_id": f"{REQUEST}0"})
    reserve = {"stock": lambda _: [Added(3), Timer("t", AT)]}
    settle(Reactor(commands, "reserve", CODEC, lambda *_: reserve, prefix="order", **options))
    settle(
        Effects(
            store, "bill", CODEC, lambda *_: commands_on(billing).execute("invoice", add(4)), prefix="order", **options
        )
    )
    settle(Timers(commands, {"t": ring}, prefix="stock"), now=AT)
    mail = Reactor(
        commands,
        "mail",
        CODEC,
        lambda _, event: {"mail": add(5)} if event.type == "Rang" else {},
        prefix="stock",
        **options,
    )
    settle(mail)


def rows_of(page):
    """Return the stream, the type and the note of each row in a request's list."""
    parts = "rows => rows.map(row => [...row.querySelectorAll(':scope > :is(a, b, .cause)')].map(it => it.textContent))"
    expect(page.locator("#events .remark")).to_be_visible()
    return [" ".join(row) for row in page.locator("summary").evaluate_all(parts)]


def test_a_request_is_shown_whole_from_each_of_its_events_and_its_causes_lead_back(page, operator):
    operator.call(run_request)
    sales, billing = operator.context, f"{operator.context}-billing"
    refresh(page)
    expect(page.locator("#context option")).to_have_count(2)
    events = [
        (sales, "cart", 1, "Added", ""),
        (sales, "order", 1, "Added", ""),
        (sales, "stock", 1, "$timers", " · caused by order:1"),
        (sales, "stock", 2, "Added", " · caused by order:1"),
        (billing, "invoice", 1, "Added", f" · caused by order:1 in {sales}"),
        (sales, "stock", 3, "$timers", " · caused by stock:1"),
        (sales, "stock", 4, "Rang", " · caused by stock:1"),
        (sales, "mail", 1, "Added", " · caused by stock:4"),
    ]
    rows = [f"{stream} {kind} {context} · version {version}{cause}" for context, stream, version, kind, cause in events]

    for context, stream, version, *_ in events:
        page.goto(f"#events?context={context}&stream={stream}&version={version}")
        page.get_by_role("link", name=REQUEST).click()
        assert rows_of(page) == rows
        expect(page.locator("[aria-current=true] .cause")).to_contain_text(f"{context} · version {version}")
    expect(page.locator("#stream")).to_have_text(f"Request {REQUEST}")
    expect(page.locator(".edge")).to_have_count(0)

    for start, chain in (
        (f"{sales}&stream=mail", ["stock:4", "stock:1", "order:1"]),
        (f"{billing}&stream=invoice", ["order:1"]),
    ):
        page.goto(f"#events?context={start}&version=1")
        for cause in chain:
            page.get_by_role("link", name=cause).click()
        expect(page.locator(".event pre").first).to_have_text('{ "n": 2 }')
        expect(page.locator(".event")).not_to_contain_text("caused by")

    token = json.loads(operator.admin("token", "add", billing, "--read", billing, "--json"))["token"]
    headers = {"Authorization": f"Bearer {token}"}
    until(lambda: page.request.get("/api/contexts", headers=headers).ok, "the node knows the token")
    page.goto(f"#events?context={billing}&stream=invoice&version=1")
    page.reload()
    page.fill("#token", token)
    page.press("#token", "Enter")
    page.get_by_role("link", name=REQUEST).click()
    hidden = "caused by order:1 (in a context that is deleted, or that you may not read)"
    assert rows_of(page) == [f"invoice Added {billing} · version 1 · {hidden}"]
    assert not re.search(f"{sales}(?!-)", page.content())


def test_a_request_s_list_says_what_was_not_searched_and_goes_on_there(page, operator):
    def write(store):
        names = [store.create_context(f"{operator.context}-{number}").name for number in range(8)]
        own = NewEvent("Counted", b"", metadata={"correlation_id": 5})
        store.append("counter", [own] * (PAGE + 1))
        store.append("middle", own)
        store.append("counter", [own] * PAGE)
        store.with_context(names[-1]).append(
            "far", NewEvent("Last", b"", metadata={"correlation_id": "5", "causation_id": "far:7"})
        )

    operator.call(write)
    refresh(page)
    page.goto("#events?stream=middle&version=1")
    page.get_by_role("link", name="5", exact=True).click()
    missing = ["Earlier events may be missing", "Later events may be missing", "left out 1 context"]
    expect(page.locator(".edge")).to_contain_text(missing)
    expect(page.locator("#length")).to_contain_text("≥")

    for name in "Search earlier", "Search later", "Search more contexts":
        page.get_by_role("button", name=name).click()
        expect(page.get_by_role("button", name=name)).to_have_count(0)
    refresh(page)

    rows = rows_of(page)
    assert [row.split()[0] for row in rows] == [*["counter"] * (PAGE + 1), "middle", *["counter"] * PAGE, "far"]
    expect(page.locator("#length")).to_have_text("103 events · 9 contexts searched")
    assert rows[-1].endswith("caused by far:7 (no event is known to have this ID)")


def test_asking_for_older_events_does_not_put_off_the_refresh_of_the_others(page, operator):
    operator.append("person", [*numbered(6 * PAGE), PERSON])
    page.goto("#events?stream=person")
    expect(page.locator("summary").first).to_contain_text("Ada")
    page.evaluate("""() => {
        const now = Date.now();
        Object.assign(window, {passedMs: 0});
        Date.now = () => now + passedMs;
    }""")
    refresh(page)
    page.get_by_text("Older events").click()
    expect(page.locator("summary")).to_have_count(2 * PAGE)

    operator.call(lambda store: store.erase_fields("person", [6 * PAGE + 1], ["name"]))
    for count in 3, 4, 5:
        page.evaluate("passedMs += 2500; document.querySelector('#events .more').click()")
        expect(page.locator("summary")).to_have_count(count * PAGE)

    assert "Ada" not in page.content()


def test_a_key_from_right_to_left_stays_before_its_value(page, operator):
    operator.append("greeting", NewEvent("Said", '{"שלום":123,"אב":"גד"}'.encode()))
    page.goto("#events?stream=greeting&version=1")
    left_edges = """(view, texts) => texts.map(text => {
        const nodes = document.createTreeWalker(view, NodeFilter.SHOW_TEXT), range = new Range();
        while (nodes.nextNode() && !nodes.currentNode.data.includes(text));
        range.setStart(nodes.currentNode, nodes.currentNode.data.indexOf(text));
        range.setEnd(nodes.currentNode, range.startOffset + text.length);
        return range.getBoundingClientRect().left;
    })"""

    for view in "pre", "summary code":
        for texts in ["שלום", ":", "123"], ["אב", "גד"]:
            edges = page.locator(view).evaluate(left_edges, texts)
            assert edges == sorted(edges), (view, texts)


def test_a_hidden_tab_asks_for_nothing_and_says_its_age_until_it_has_read_again(page):
    hide = """hidden => {
        Object.defineProperty(document, "hidden", {value: hidden, configurable: true});
        document.dispatchEvent(new Event("visibilitychange"));
    }"""
    page.evaluate(hide, True)
    page.evaluate("() => { window.asked = []; window.fetch = url => new Promise(() => asked.push(url)) }")

    in_module(page, "panes", "({tick}) => { const now = Date.now; Date.now = () => now() + 3_600_000; tick() }")
    assert page.evaluate("asked") == []
    page.evaluate(hide, False)

    expect(page.locator("#events-age")).to_contain_text("As of 1 h ago")
    paths = {re.search(r"api/(\w+)", url)[1] for url in page.evaluate("asked")}
    assert paths == {"status", "throughput", "contexts", "streams", "latest"}
