"""Parsers for the files of `deploy/`: the commands in their headers, and the settings that they give an engine."""

import json
import re
import shlex
from pathlib import Path
from typing import Any

import yaml
from fakes.kubernetes import container_variables

ROOT = Path(__file__).parents[3]
DEPLOY = ROOT / "deploy"
CLONE = f"{ROOT}:/clone:ro"  # as a volume
UNIT = DEPLOY / "systemd/rewind-node.service"
BACKUP_UNIT = DEPLOY / "systemd/rewind-backup.service"
VERIFY_UNIT = DEPLOY / "systemd/rewind-backup-verify.service"
GATEWAY_UNIT = DEPLOY / "systemd/rewind-gateway.service"
STANDBY_UNIT = DEPLOY / "systemd/rewind-standby.service"
DOCKERFILE = DEPLOY / "container/Dockerfile"
COMPOSE = DEPLOY / "container/compose.yaml"
MANIFEST = DEPLOY / "kubernetes/rewind.yaml"
GATEWAY_MANIFEST = DEPLOY / "kubernetes/gateway.yaml"
MONITORING = DEPLOY / "monitoring"

# This program prints a stream through a gateway. Its arguments are the URL, a credentials file and the certificate.
READ_THROUGH_GATEWAY = """
import ssl, sys, tomllib, urllib.request
url, credentials, certificate = sys.argv[1:]
key = tomllib.load(open(credentials, "rb"))["secret-key"]
trust = ssl.create_default_context(cafile=certificate or None)
trust.check_hostname = False
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=trust))
print(opener.open(urllib.request.Request(url, headers={"Authorization": "Bearer " + key})).read().decode())
"""


def reading_through_gateway(url: str, stream: str, credentials: str, certificate: str = "") -> str:
    """Return a shell command that prints a page of a stream, with the key in a credentials file."""
    words = (READ_THROUGH_GATEWAY, f"{url}/v1/read?stream={stream}", credentials, certificate)
    return shlex.join(("/opt/rewind/bin/python", "-c", *words))


def _text(path: Path) -> str:
    """Return a file's text, with lines joined that end in a backslash."""
    return re.sub(r"\\\n#? *", "", path.read_text("utf-8"))


def commands(path: Path) -> list[list[str]]:
    """Return the commands that are indented in a file's comments, paragraph by paragraph."""
    paragraphs = re.findall(r"(?:^# {5}.*\n)+", _text(path), re.MULTILINE)
    return [[line.lstrip("# ") for line in paragraph.splitlines()] for paragraph in paragraphs]


def parsed(path: Path) -> Any:
    """Return the document of a YAML file."""
    return yaml.safe_load(path.read_text("utf-8"))


def unit_words(setting: str, unit: Path = UNIT) -> list[str]:
    """Return the words of all lines of a unit that give a setting."""
    return " ".join(re.findall(rf"^{setting}=(.*)", _text(unit), re.MULTILINE)).split()


def unit_start(host: str) -> tuple[list[str], dict[str, str]]:
    """Return the command that systemd starts on a machine, and its variables."""
    variables = dict(word.replace("%H", host).replace("%i", "").split("=") for word in unit_words("Environment"))
    return [re.sub(r"\$\{(\w+)}", lambda name: variables[name[1]], word) for word in unit_words("ExecStart")], variables


def resource(kind: str) -> Any:
    """Return the one resource of a kind that Kubernetes is given."""
    (found,) = (each for each in yaml.safe_load_all(MANIFEST.read_text("utf-8")) if each["kind"] == kind)
    return found


def pod_variables(pod: str, namespace: str) -> dict[str, str]:
    """Return the variables that Kubernetes gives a node's pod."""
    return container_variables(resource("StatefulSet")["spec"]["template"]["spec"]["containers"][0], pod, namespace)


def alert_rules() -> dict[str, str]:
    """Return the query of each alert."""
    return {
        rule["alert"]: rule["expr"] for each in parsed(MONITORING / "alerts.yml")["groups"] for rule in each["rules"]
    }


def grafana_dashboard() -> Any:
    """Return the dashboard for Grafana."""
    return json.loads((MONITORING / "grafana.json").read_text("utf-8"))
