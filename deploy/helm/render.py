"""Renders the plain manifests of `deploy/kubernetes` from the chart, and copies the monitoring files into the chart.

Run it after a change to either, with `helm` on the PATH: `python deploy/helm/render.py`. The comment at the top of each
manifest is written by hand, and kept.
"""

import re
import subprocess
from pathlib import Path
from typing import Any

import yaml

DEPLOY = Path(__file__).resolve().parents[1]
CHART = DEPLOY / "helm/rewind"
MARK = "# The rest of this file is rendered from the Helm chart, by deploy/helm/render.py.\n"
VALUES = (
    "gateway.enabled=true,gateway.tlsSecret=rewind-gateway-tls",
    "backup.enabled=true,backup.url=s3://BUCKET/PREFIX,backup.keySecret=rewind-backup-key,backup.envSecret=rewind-s3",
)
# Kubernetes fills these in from the ConfigMap `rewind-restore`, so that no file keeps the values of an earlier restore.
RESTORE = "backup.url=$(URL),restore.cluster=$(ID),restore.until=$(TIME)"
RECOVER = "recover.cluster=CLUSTER-ID,recover.lost={rewind-1,rewind-2}"
ONLY_FOR_HELM = re.compile(
    r"^(# Source: |  namespace: | *(helm.sh/chart|app.kubernetes.io/(component|instance|managed-by|version)): ).*\n",
    re.MULTILINE,
)


def template(name: str, *values: str) -> str:
    """Return a template as the release `rewind`, for any namespace and without Helm's labels."""
    command = ["helm", "template", "rewind", str(CHART), "--kube-version=1.35", f"--show-only=templates/{name}"]
    command += [f"--set={each}" for each in (*VALUES, *values)]
    if RESTORE in values:
        command.append("--skip-schema-validation")  # The variable is no URL.
    text = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout  # noqa: S603 - our own words
    return re.sub(r"\n{2,}", "\n", ONLY_FOR_HELM.sub("", text)).removeprefix("---\n")


def pod(*values: str) -> Any:
    """Return the specification of the nodes' pods."""
    (found,) = (each for each in yaml.safe_load_all(template("nodes.yaml", *values)) if each["kind"] == "StatefulSet")
    return found["spec"]["template"]["spec"]


def patch(values: str) -> str:
    """Return a patch for the StatefulSet, with the init container and the volumes that some values add."""
    plain, changed = pod(), pod(values)
    if values == RESTORE:
        changed["initContainers"][0]["envFrom"].append({"configMapRef": {"name": "rewind-restore"}})
    # The seeds must be all pods. A merge can move that entry to the front, so those that it uses come with it.
    seeds = [each for each in plain["containers"][0]["env"] if each["name"] in ("NAMESPACE", "DOMAIN", "REWIND_SEEDS")]
    spec = {"initContainers": changed["initContainers"], "containers": [{"name": "node", "env": seeds}]}
    if volumes := [each for each in changed["volumes"] if each not in plain["volumes"]]:
        spec["volumes"] = volumes
    head = {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "rewind"}}
    return yaml.safe_dump(
        head | {"spec": {"template": {"spec": spec}}}, sort_keys=False, default_flow_style=None, width=120
    )


def rendered() -> dict[Path, str]:
    """Return the text that each generated file must have."""
    bodies = {
        "rewind.yaml": template("nodes.yaml"),
        "gateway.yaml": template("gateway.yaml"),
        "backup.yaml": template("backup.yaml"),
        "restore.yaml": patch(RESTORE),
        "recover.yaml": patch(RECOVER),
    }
    files = {}
    for name, body in bodies.items():
        path = DEPLOY / "kubernetes" / name
        files[path] = path.read_text("utf-8").partition(MARK)[0] + MARK + body
    for name in ("alerts.yml", "grafana.json"):
        files[CHART / "files" / name] = (DEPLOY / "monitoring" / name).read_text("utf-8")
    return files


if __name__ == "__main__":
    for file, content in rendered().items():
        file.write_text(content, encoding="utf-8")
