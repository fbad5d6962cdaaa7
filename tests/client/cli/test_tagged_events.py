"""Tags in `rewind append`, `read`, `tail`, `export` and `import`."""

import json
import string
from uuid import uuid4

import msgpack
import pytest

import rewind
from rewind import NewEvent
from rewind.cli import events as event_commands
from rewind.cli import program
from rewind.formats.line_parsing import parse_line
from rewind.packing import PackedMetadata
from rewind_cluster.names import METADATA_BYTES_MAX

LONG_TAGS = [letter * 255 for letter in "abcd"]
MEMORY_PARTITIONS = 1


def new_context(url):
    with rewind.connect(url) as store:
        return store.create_context(uuid4().hex).name


@pytest.fixture
def context(memory):
    return new_context(memory.url)


@pytest.fixture
def store(memory, context):
    with rewind.connect(memory.url, context=context) as connected:
        yield connected


@pytest.fixture
def run(memory, context, capsys):
    """Return a function that runs the command, and returns its exit code, stdout and stderr."""
    return lambda *words, context=context: (
        program.run(["--servers", memory.url, "--context", context, *words]),
        *capsys.readouterr(),
    )


@pytest.fixture
def import_text(run, tmp_path):
    def import_text(text, **options):
        (tmp_path / "events.jsonl").write_text(text, "utf-8")
        return run("import", str(tmp_path / "events.jsonl"), **options)

    return import_text


def line(**fields):
    return json.dumps({"stream": "s", "type": "T", "data": 1, **fields}, separators=(",", ":")) + "\n"


def test_read_shows_the_tags_that_append_was_given(run):
    run("append", "s", "--type", "T", "--data", "1", "--tag", "b,c", "--tag", "a", "--metadata", '{"k": 1}')

    fields = json.loads(run("--json", "read", "s")[1])

    assert (fields["tags"], fields["metadata"]) == (["b,c", "a"], {"k": 1})
    assert run("read", "s")[1].endswith('T  1  ["b,c", "a"]  {"k": 1}\n')


def test_tail_shows_only_events_with_all_tags(run, store, monkeypatch):
    def print_and_interrupt(fields):
        printed.append(fields["version"])
        raise KeyboardInterrupt

    printed = []
    monkeypatch.setattr(event_commands, "print_json", print_and_interrupt)
    store.append("s", [NewEvent("T", b"1", tags=tags) for tags in ([], ["a"], ["b"], ["b", "a"])])

    run("--json", "tail", "--after", "start", "--tag", "a", "--tag", "b")

    assert printed == [4]


@pytest.mark.slow
@pytest.mark.parametrize("words", [["export"], ["--json", "read", "s"]])
def test_a_copy_has_the_same_tags_and_metadata_however_often_it_is_imported(run, import_text, memory, store, words):
    full = {"k": "x" * (METADATA_BYTES_MAX - sum(map(len, LONG_TAGS)) - 30)}
    metadatas = [
        None,
        {"k": 1},
        dict.fromkeys(string.ascii_letters, 1.5),
        PackedMetadata(msgpack.packb({"k": b""})),
        full,
    ]
    store.append("s", [NewEvent("T", b"1", metadata=each, tags=LONG_TAGS) for each in metadatas])
    store.append("s", NewEvent("T", b"1", metadata={"$tags": LONG_TAGS}))
    text, other = run(*words)[1], new_context(memory.url)

    codes = [import_text(text, context=other)[0] for _ in range(2)]

    assert codes == [0, 0]
    assert ["tags" in json.loads(each) for each in text.splitlines()] == [True] * 5 + [False]
    with rewind.connect(memory.url, context=other) as copy:
        ours, copied = ([(e.id, e.tags, {**e.metadata, "time": 0}) for e in each.read("s")] for each in (store, copy))
        assert copied == ours
        assert len(list(copy.read_all(tags=LONG_TAGS))) == 5


def test_tags_within_metadata_base64_are_imported_as_tags(import_text, store):
    text = line(metadata_base64="3gAC2QUkdGFnc5GhYaFrxAA=")  # 0.3.0 exports this for metadata that JSON cannot hold.

    assert [import_text(text)[0] for _ in range(2)] == [0, 0]
    assert [(event.tags, event.metadata) for event in store.read_all(tags=["a"])] == [(("a",), {"k": b""})]


@pytest.mark.parametrize(("first", "second"), [(["a"], ["b"]), (["a"], []), ([], ["a"])])
def test_a_stored_event_with_other_tags_is_a_conflict(import_text, first, second):
    event_id = str(uuid4())
    import_text(line(id=event_id, tags=first))

    code, _, error = import_text(line(id=event_id, tags=second))

    assert code == 1
    assert "same ID and other content" in error


def test_only_a_line_with_tags_gets_another_derived_id():
    lines = [line(), line(tags=[]), line(tags=None), line(tags=["a"]), line(tags=["b"])]

    ids = [parse_line(each.encode()).event(1).id for each in lines]

    assert list(map(ids.index, ids)) == [0, 0, 0, 3, 4]


@pytest.mark.parametrize(
    "fields",
    [
        *({"tags": tags} for tags in ("a", "", {"a": 1}, [1], [""], list(map(str, range(33))))),
        {"tags": ["a"], "metadata": {"$tags": 1}},
        {"tags": ["a"], "metadata_base64": "3gAC2QUkdGFnc5GhYaFrxAA="},
        {"tags": LONG_TAGS, "metadata": {"k": "x" * (METADATA_BYTES_MAX - 100)}},
    ],
)
def test_invalid_tags_end_an_import_at_their_line(import_text, store, fields):
    code, _, error = import_text(line() + line(**fields) + line())

    assert (code, store.version("s")) == (1, 1)
    assert "line 2: " in error


@pytest.mark.slow
def test_the_densest_lines_stay_within_the_tags_of_an_append(import_text, store):
    code, *_ = import_text(line(tags=list(string.ascii_letters[:32])) * 1100)

    assert (code, store.version("s")) == (0, 1100)
