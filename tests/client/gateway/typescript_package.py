"""The TypeScript package as a user gets it: packed, installed, and run against real gateways and nodes.

It needs Node.js 26 and the npm registry, so a plain `pytest` leaves it out. Run `tox -e typescript`.
"""

import json
import re
import shutil
import subprocess
import tomllib
from contextlib import ExitStack, closing
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

import pytest
import trustme
from gateways.guide import environment
from gateways.running import Program, in_thread
from manual import block, block_files, block_names, console_steps
from real_nodes.cluster import RealCluster
from real_nodes.keyed_cluster import KeyedCluster
from real_nodes.runbook import STREAMS, append, put_back, take_snapshot
from waiting import until

import rewind
from rewind.app import Codec, Commands
from rewind_node.tools.local.demo import free_port_base

pytestmark = pytest.mark.timeout(900)

ROOT = Path(__file__).parents[3]
SHOWN_URL = "http://127.0.0.1:7073"
STRICT = "--strict --exactOptionalPropertyTypes --allowImportingTsExtensions --noEmit --module nodenext --types node"
COMMAND = """
import { connect } from "rewind-eventstore";
const outcome = await connect({ urls: process.env.GATEWAY }).handle("zähler-😀", {
  id: process.argv[2], types: ["Added"], initial: () => 0, evolve: (sum, event) => sum + event.data.amount,
  decide: () => [10, 20].map((amount) => ({ type: "Added", data: { amount } })),
});
console.log(JSON.stringify([outcome.version, outcome.state, outcome.events.length]));
"""
UNDER_KILLS = """
import { once } from "node:events";
import { connect } from "rewind-eventstore";
const store = connect({ urls: process.env.GATEWAY.split(","), timeout: 120_000, onError: () => {} });
const [followed, consumed, stop] = [[], new Set(), new AbortController()];
let [written, isEnding] = [0, false];
once(process.stdin.resume(), "end").then(() => (isEnding = true));
const consuming = { after: "start", lease: 2000, maxAttempts: 100, signal: stop.signal };
const readers = Promise.all([
  store.consume("all", (event) => consumed.add(event.data), consuming),
  (async () => {
    for await (const page of store.subscribe({ signal: stop.signal })) followed.push(...page.events.map((e) => e.data));
  })(),
]);
while (!isEnding || followed.length < written || consumed.size < written) {
  const count = { initial: () => 0, evolve: (n) => n + 1, decide: () => [{ type: "Counted", data: ++written }] };
  if (!isEnding && written < consumed.size + 20) await store.handle("counter", { ...count, types: ["Counted"] });
  console.log(Math.min(followed.length, consumed.size));
  await new Promise((resolve) => setTimeout(resolve, 20));
}
stop.abort();
await readers;
console.log(JSON.stringify({ written, followed }));
"""
AFTER_A_REVERT = """
import { connect, EventsLost } from "rewind-eventstore";
const store = connect({ urls: process.env.GATEWAY, timeout: 120_000, onError: () => {} });
const show = (reader, event) => console.log(reader, event.type);
const ends = await Promise.allSettled([
  store.consume("all", (event) => show("group", event), { after: "start" }),
  (async () => {
    for await (const page of store.subscribe()) for (const event of page.events) show("subscription", event);
  })(),
]);
console.log(ends.map((end) => end.reason instanceof EventsLost).join());
"""
COMMONJS = """
const required = require("rewind-eventstore");
Promise.all([import("rewind-eventstore"), import("./node_modules/rewind-eventstore/dist/index.js")]).then(
  ([imported, bundled]) => console.log(Object.keys(bundled).filter((n) => !required[n] || required[n] !== imported[n])),
);
"""
OWN_UNDICI = """
import { connect, event, tlsProxy, unique } from "./test/support.js";
const [undici, use] = [(await import(process.argv[2])).default, process.argv[3]];
const { url } = await tlsProxy({ after() {} });
if (use === "fetch") globalThis.fetch = undici.fetch;
else if (use === "mock") {
  const [agent, headers] = [new undici.MockAgent(), { "content-type": "application/json" }];
  agent.disableNetConnect();
  agent.get(url).intercept({ path: /append/, method: "POST", body: /Added/ }).reply(200, { version: 7 }, { headers });
  undici.setGlobalDispatcher(agent);
} else {
  const agent = new undici.Agent();
  undici.setGlobalDispatcher({ dispatch: (options, handler) => agent.dispatch(options, handler) });
}
console.log((await connect({ urls: url, timeout: 30_000 }).append(unique(), [event()], { expected: 0 })).version);
process.exit();
"""
WITH_KEY = """
import { connect } from "rewind-eventstore";
for (const key of [undefined, "ab".repeat(32), `${process.argv[2]}\\n`]) {
  console.log(await connect({ urls: process.env.GATEWAY, key }).version("s").catch((error) => error.code));
}
"""


@dataclass
class Added:
    amount: int


def run(folder, script, url="", **variables):
    ended = subprocess.run(
        ["/bin/bash", "-ec", script],
        cwd=folder,
        env=environment(url) | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


@pytest.fixture(scope="module")
def package(tmp_path_factory):
    """Return a copy of the package's folder, with its tarball."""
    clone = tmp_path_factory.mktemp("clone")
    generated = shutil.ignore_patterns("node_modules", "dist", "*.tgz", "package-lock.json")
    shutil.copytree(ROOT / "client/typescript", clone / "client/typescript", ignore=generated)
    shutil.copy(ROOT / "LICENSE", clone)
    run(clone, block("typescript-pack").splitlines()[0])
    return clone / "client/typescript"


@pytest.fixture(scope="module")
def shop(package):
    """Return the guide's project, in which the tarball is installed."""
    run(package.parents[1], block("typescript-project"))
    return package.parents[1] / "shop"


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    """Return the variables with which a program serves TLS on loopback, and trusts that server."""
    folder, authority = tmp_path_factory.mktemp("tls"), trustme.CA()
    authority.cert_pem.write_to_path(folder / "authority.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(folder / "server.pem")
    return {"NODE_EXTRA_CA_CERTS": str(folder / "authority.pem"), "SERVER_PEM": str(folder / "server.pem")}


@pytest.fixture
def stack():
    with ExitStack() as entered:
        yield entered


@pytest.fixture
def cluster(request, stack, tmp_path):
    """Return one node, unless the test asks for more: the package only ever talks to gateways."""
    nodes = getattr(request, "param", 1)
    return stack.enter_context(
        RealCluster(tmp_path / "nodes", nodes=nodes, partitions=3, port_base=free_port_base(nodes))
    ).serve()


@pytest.fixture
def start_gateway(stack, tmp_path):
    def start(cluster, address="127.0.0.1:0"):
        words = ("--servers", cluster.servers, "--timeout", 60, "gateway", "--listen", address)
        return stack.enter_context(closing(Program(tmp_path / "gateways.log", *words)))

    return start


def test_the_source_passes_the_linter(package):
    run(package, "npm run lint")


def test_the_tarball_has_the_version_of_rewind_and_no_dependencies(shop):
    installed = shop / "node_modules/rewind-eventstore"
    manifest = json.loads((installed / "package.json").read_text("utf-8"))

    assert (manifest["version"], manifest.get("dependencies")) == (version("rewind-eventstore"), None)
    assert {each.name for each in installed.iterdir()} == {"dist", "LICENSE", "package.json", "README.md"}


def test_require_gives_the_same_classes_as_import_and_has_types(shop):
    (shop / "mixed.cjs").write_text(COMMONJS, "utf-8")
    exports = 'export { connect } from "rewind-eventstore"; export { nodeHttp } from "rewind-eventstore/node";'
    (shop / "typed.cts").write_text(exports, "utf-8")

    run(shop, "npx tsc --strict --noEmit --module node16 typed.cts")

    assert run(shop, "node mixed.cjs") == "[]\n"


@pytest.mark.parametrize("transport", ["fetch", "nodeHttp"])
def test_the_tests_of_the_package_pass(package, shop, cluster, start_gateway, tls, transport):
    shutil.copytree(package / "test", shop / "test", dirs_exist_ok=True)
    gateways = ",".join(map(Program.url, [start_gateway(cluster) for _ in range(2)]))

    run(shop, f"npx tsc {STRICT} test/types.ts")
    printed = run(shop, "node --test --test-reporter=tap test/*.test.js", GATEWAYS=gateways, TRANSPORT=transport, **tls)

    assert int(re.search(r"^# pass (\d+)", printed, re.MULTILINE)[1]) > 40


def test_a_programs_own_undici_and_its_mocks_work_behind_tls(package, shop, cluster, start_gateway, tls):
    shutil.copytree(package / "test", shop / "test", dirs_exist_ok=True)
    (shop / "undici.js").write_text(OWN_UNDICI, "utf-8")
    url, majors = start_gateway(cluster).url(), (6, 7, 8)
    run(shop, "npm install --no-save " + " ".join(f"undici{each}@npm:undici@{each}" for each in majors))
    uses = [*(f"undici{each} fetch" for each in majors), "undici7 mock", "undici8 mock", "undici8 dispatcher"]

    versions = [run(shop, f"node undici.js {use}", GATEWAYS=url, **tls).strip() for use in uses]

    assert versions == ["1", "1", "1", "7", "7", "1"]


def test_the_guide_compiles_and_prints_what_it_shows(shop, cluster, start_gateway):
    url = start_gateway(cluster).url()
    files = block_files(*block_names("typescript-"))
    files["readme.ts"] = block("npm-readme").replace("order-1", "readme")
    for name, source in files.items():
        (shop / name).write_text(source.replace(SHOWN_URL, url), "utf-8")
    steps = console_steps(*block_names("typescript-"))

    run(shop, f"npx tsc {STRICT} {' '.join(files)}")

    assert len(steps) > 5
    assert [(command, run(shop, command)) for command, _ in steps] == steps
    with rewind.connect(cluster.servers, timeout=60) as store:
        store.append("order-1", rewind.NewEvent("Withdrawn", b"{}", metadata={"ip": "x"}))
        assert "unknown type Withdrawn" in run(shop, "node buy.ts order-1 Bob 500")
        for field, is_kept in (("$metadata.ip", True), ("buyer", False)):
            store.erase_fields("order-1", rewind.ALL, [field])
            assert ("Ada" in run(shop, "node report.ts")) == is_kept
    assert run(shop, "node readme.ts") == "1 Placed { book: 'Momo' }\n"


def test_each_language_recognises_the_command_ids_of_the_other(shop, cluster, start_gateway):
    url = start_gateway(cluster).url()
    (shop / "command.js").write_text(COMMAND, "utf-8")
    with rewind.connect(cluster.servers, timeout=60) as store:
        counters = Commands(store, Codec(Added), lambda: 0, lambda total, event: total + event.amount)

        def in_python(command_id):
            outcome = counters.execute("zähler-😀", lambda _: [Added(1), Added(2)], id=command_id, timeout=60)
            return [outcome.version, outcome.state, len(outcome.events)]

        def in_typescript(command_id):
            return json.loads(run(shop, f"node command.js {command_id}", url))

        first = [in_python("é-😀-1"), in_typescript("é-😀-2")]

        assert first == [in_typescript("é-😀-1"), in_python("é-😀-2")] == [[2, 3, 2], [4, 33, 2]]


@pytest.mark.parametrize("cluster", [3], indirect=True)
def test_commands_a_subscription_and_a_group_outlast_kills_of_gateways_and_a_node(shop, cluster, start_gateway, stack):
    gateways = [start_gateway(cluster) for _ in range(2)]
    urls, output = [each.url() for each in gateways], shop / "kills.out"
    (shop / "kills.js").write_text(UNDER_KILLS, "utf-8")
    streams = {"stdin": subprocess.PIPE, "stdout": stack.enter_context(output.open("w"))}
    program = stack.enter_context(
        subprocess.Popen([shutil.which("node"), "kills.js"], cwd=shop, env=environment(",".join(urls)), **streams)
    )
    stack.callback(program.kill)

    def wait_for_progress():
        def delivered():
            assert program.poll() is None
            return int(["0", *output.read_text("utf-8").split("\n")[:-1]][-1])

        before = delivered()
        until(lambda: delivered() > before + 25, "new events reach the subscription and the group")

    for number in (0, 1):
        wait_for_progress()
        gateways[number].close()
        wait_for_progress()
        assert start_gateway(cluster, urls[number].removeprefix("http://")).url()
    cluster.kill(cluster.leader(1))
    wait_for_progress()
    program.stdin.close()

    assert program.wait(120) == 0
    result = json.loads(output.read_text("utf-8").splitlines()[-1])
    assert result["followed"] == list(range(1, result["written"] + 1))


def test_readers_of_lost_events_get_the_error_from_a_gateway_that_knows_nothing(shop, cluster, start_gateway, stack):
    (node,), gateway = cluster.nodes, start_gateway(cluster)
    url, output = gateway.url(), shop / "revert.out"
    (shop / "revert.js").write_text(AFTER_A_REVERT, "utf-8")
    take_snapshot(cluster, node)
    append(cluster, "Lost")
    command, sink = [shutil.which("node"), "revert.js"], stack.enter_context(output.open("w"))
    program = stack.enter_context(subprocess.Popen(command, cwd=shop, env=environment(url), stdout=sink))
    stack.callback(program.kill)
    until(lambda: output.read_text("utf-8").count("Lost") == 2 * len(STREAMS), "both readers have all events")

    gateway.close()
    put_back(cluster, node)
    for _ in range(2):
        append(cluster.serve(), "New")
    start_gateway(cluster, url.removeprefix("http://")).url()

    assert program.wait(120) == 0
    assert output.read_text("utf-8").splitlines()[2 * len(STREAMS) :] == ["true,true"]


def test_a_key_is_sent_and_its_refusals_have_their_classes(shop, stack, tmp_path):
    keyed = stack.enter_context(KeyedCluster(tmp_path, nodes=1))
    keyed.serve().wait_secure()
    key = tomllib.loads(keyed.user("reader", "--read", "default").read_text("utf-8"))["secret-key"]
    url = stack.enter_context(in_thread(keyed.servers, credentials=keyed.user("gateway")))
    keyed.wait_map_known()
    (shop / "key.js").write_text(WITH_KEY, "utf-8")

    assert run(shop, f"node key.js {key}", url).split() == ["Unauthenticated", "AccessDenied", "0"]
