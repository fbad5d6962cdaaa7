"""A node's self-check: files that it could not restart with, and certificates that expire."""

import os
import shutil
import socket
from datetime import UTC, datetime, timedelta

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from structlog.testing import CapturingLogger

from rewind_cluster.access.keys import new_secret
from rewind_node.access.overview import key_status
from rewind_node.config.options import resolve
from rewind_node.exits import UsageError
from rewind_node.health.self_check import INTERVAL_US, STORE_FILES, SelfCheck, watch_config
from rewind_node.keys.certificates import expiry_warnings, read_validity
from rewind_node.keys.key_file import KeyFile

NOW = datetime(2030, 1, 1, tzinfo=UTC)
DAY = timedelta(days=1)
CONFIG = """\
name = "n1"
seeds = ["host1:7071"]
data-dir = "data"
key = "cluster.key"
http-cert = "http.crt"
http-key = "http.key"
"""


def issue(folder, start=NOW - 100 * DAY, end=NOW + 100 * DAY):
    made = trustme.CA().create_child_ca().issue_cert("n1", not_before=start, not_after=end)
    (folder / "http.crt").write_bytes(b"".join(each.bytes() for each in made.cert_chain_pems))
    made.private_key_pem.write_to_path(folder / "http.key")
    return str(folder / "http.crt"), str(folder / "http.key")


def keys_text(*secrets):
    return f"secrets = {list(secrets)}"


class Checked:
    """The first node of a simulated cluster, with real files in the working directory."""

    def __init__(self, keyed, folder):
        self.folder, self.state, self.secret = folder, keyed.host.state, keyed.host.keys[0].secret
        self.state.log = CapturingLogger()
        self.state.wall_us = int(NOW.timestamp()) * 1_000_000
        (folder / "data/shard-0").mkdir(parents=True)
        for name in STORE_FILES:
            self.write(f"data/shard-0/{name}", "")
        self.write("node.toml", CONFIG)
        self.write("cluster.key", keys_text(self.secret))
        issue(folder)
        flags = {"config": "node.toml"}
        options = resolve(flags, {})
        self._key_file = KeyFile(options.key)
        self._check = SelfCheck(self.state, options, self._key_file, watch_config(flags, {}))
        assert self.warnings() == {}

    def write(self, name, text):
        (self.folder / f"{name}.new").write_text(text)
        (self.folder / f"{name}.new").replace(self.folder / name)

    def configure(self, old, new):
        self.write("node.toml", CONFIG.replace(old, new) if old else CONFIG + new)

    def warnings(self):
        self.state.now_us += INTERVAL_US
        self._key_file.refresh()
        self._check.run()
        return self.state.warnings


@pytest.fixture
def node(three, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    three.cluster.until(lambda: sum(each.report.locked for each in three.host.state.key_usage.received.values()) == 2)
    return Checked(three, tmp_path)


def test_each_file_that_a_start_needs_is_missed_until_it_is_back(node):
    for name, reason in [
        ("node.toml", "node.toml cannot be read"),
        ("cluster.key", "cluster.key: it cannot be read"),
        ("http.crt", "http.crt cannot be read"),
        ("http.key", "http.key cannot be read"),
        ("data", "data.mdb was deleted, moved or replaced"),
        ("data/shard-0/journal", "journal was deleted, moved or replaced"),
    ]:
        (node.folder / name).rename("away")
        (line,) = node.warnings()["restart"]
        assert reason in line
        assert node.state.metrics.warnings["restart"] == 1

        (node.folder / "away").rename(name)
        assert node.warnings() == {}
        assert node.state.metrics.warnings["restart"] == 0


def test_an_uninstalled_program_is_missed_but_another_version_in_its_place_is_not(three, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    command, module = tmp_path / "rewind-node", tmp_path / "self_check.py"
    command.touch()
    module.touch()
    monkeypatch.setattr("sys.argv", [str(command), "run"])
    monkeypatch.setattr("rewind_node.health.self_check.__file__", str(module))
    node = Checked(three, tmp_path)

    command.unlink()
    module.unlink()
    assert node.warnings() == {
        "restart": [f"do not restart it: its program is no longer installed: {command} is missing"]
    }

    command.touch()
    assert node.warnings() == {}


def test_a_configuration_is_judged_as_the_next_start_would(node):
    node.write("other.key", keys_text(new_secret()))
    node.write("same.key", keys_text(node.secret))
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for old, new, reason in [
            ("", "partitons = 3", "unknown key 'partitons'"),
            ("", "heartbeat-ms = 900", "one lost heartbeat"),
            ('key = "cluster.key"', "", "the cluster is secure"),
            ('key = "cluster.key"', "insecure = true", "lacks the secret in use at n2, n3"),
            ("cluster.key", "other.key", "lacks the secret in use at n2, n3"),
            ("cluster.key", "none.key", "none.key: it cannot be read"),
            ("http.crt", "none.crt", "none.crt cannot be read"),
            ('"data"', '"empty"', "`data-dir` is now empty, but its data is in data"),
            ('"n1"', '"n2"', "which another node has"),
            ("", f'listen = "127.0.0.1:{taken.getsockname()[1]}"', "is in use by another program"),
        ]:
            node.configure(old, new)
            (line,) = node.warnings()["restart"]
            assert reason in line

    for old, new in [("cluster.key", "same.key"), ('"data"', '"data/../data"'), ("", 'log-level = "debug"')]:
        node.configure(old, new)
        assert node.warnings() == {}


def test_a_key_file_is_good_while_it_and_the_other_nodes_would_let_each_other_in(node):
    old, new = node.secret, new_secret()

    node.write("cluster.key", keys_text(old, new))
    assert node.warnings() == {}
    node.write("cluster.key", keys_text(new, old))
    assert node.warnings() == {"restart": ["do not restart it: the first secret of its key file is unknown to n2, n3"]}
    node.write("cluster.key", keys_text(new))
    assert node.warnings() == {"restart": ["do not restart it: its key file lacks the secret in use at n2, n3"]}


def test_a_copy_of_the_data_directory_in_its_place_is_noticed(node):
    (node.folder / "data").rename("moved")
    shutil.copytree("moved", "data")

    assert "replaced while in use" in node.warnings()["restart"][0]


def test_odd_files_neither_block_the_node_nor_show_a_secret(node):
    (node.folder / "cluster.key").unlink()
    os.mkfifo("cluster.key")
    node.write("node.toml", f"key = {node.secret[:44]}")

    config, key = node.warnings()["restart"]

    assert "it is not TOML" in config
    assert node.secret[:16] not in config
    assert key.endswith("cluster.key is not a regular file")


def test_a_huge_certificate_file_is_refused_unread(tmp_path):
    files = issue(tmp_path)
    os.truncate(files[0], 1 << 30)

    with pytest.raises(UsageError, match="1,073,741,824 bytes, too many"):
        read_validity(*files)


def test_an_expired_certificate_is_shown_logged_once_and_measured(node):
    issue(node.folder, end=NOW - DAY)

    node.warnings()

    line = "its certificate http.crt expired on 2029-12-31 00:00 UTC: replace the file"
    assert node.warnings() == {"certificate": [line]}
    assert [call.args for call in node.state.log.calls if call.method_name == "warning"] == [(line,)]
    assert node.state.metrics.certificate_expiry == {"http": (NOW - DAY).timestamp()}


@pytest.mark.usefixtures("node")
def test_the_other_nodes_learn_when_a_certificate_expires(three):
    three.cluster.turns(1200)

    row = key_status(three.cluster.hosts[1].state)["nodes"][three.host.node_id]

    assert row["certificate_expires_s"] == (NOW + 100 * DAY).timestamp()


@pytest.mark.parametrize(
    ("start_days", "end_days", "expected"),
    [
        (-75, 15, ""),
        (-77, 13, "expires on 2030-01-14"),
        (-0.7, 0.3, ""),
        (-0.9, 0.1, "expires on 2030-01-01"),
        (1, 90, "is not valid before 2030-01-02"),
        (-1, 40_000, ""),
    ],
)
def test_the_notice_is_two_weeks_or_a_fifth_of_a_short_lifetime(tmp_path, start_days, end_days, expected):
    validity = read_validity(*issue(tmp_path, NOW + start_days * DAY, NOW + end_days * DAY))

    lines = expiry_warnings("c", validity, int(NOW.timestamp()))

    assert [expected in line for line in lines] == ([True] if expected else [])


def test_a_self_signed_certificate_always_gets_two_weeks_notice(tmp_path):
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=n1")
    made = x509.CertificateBuilder(name, name, key.public_key(), 1, NOW, NOW + 3 * DAY).sign(key, hashes.SHA256())
    pem, both = serialization.Encoding.PEM, tmp_path / "both.pem"
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    both.write_bytes(secret + made.public_bytes(pem))

    (line,) = expiry_warnings("c", read_validity(str(both), str(both)), int(NOW.timestamp()))

    assert "expires on 2030-01-04" in line
