"""The job `users`, which keeps the credentials of the gateway and of the backup in the secrets `NAME-USER-user`.

A user gets a new key only if its secret does not work, as after a restore or a job that died before it stored the key.
"""

from base64 import b64decode
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from rewind_node.tools.kubernetes.job import Job

PERMISSIONS = {"gateway": (), "backup": ("--backup",)}


def run(job: Job) -> None:
    """Provide each user of the release, as soon as the cluster runs."""
    for user in job.release.users:
        job.wait(partial(_provide, job, user))


def _provide(job: Job, user: str) -> str:
    # Two jobs at once could revoke each other's keys.
    if job.is_superseded():
        return ""
    name, entry = f"{job.release.name}-{user}-user", f"{user}.rewind"
    secret = job.api.get("secrets", name)
    with TemporaryDirectory() as folder:
        old = Path(folder, entry)
        old.write_bytes(b64decode(secret.get("data", {}).get(entry, "")))
        options = ("--if-exists", "replace", "--unless-valid", str(old), "--file", "-")
        text = job.rewind("user", "add", user, *PERMISSIONS[user], *options)
    if not text:
        return ""
    gateway = f"{job.release.name}-gateway"
    # A gateway reads its credentials once, and the old ones no longer work. At an installation it waits for the secret.
    needs_restart = user == "gateway" and any(
        secret or pod["status"].get("phase") != "Pending" for pod in job.api.labelled("pods", gateway)
    )
    if not job.create("secrets", name, stringData={entry: text}):
        job.api.patch("secrets", name, {"stringData": {entry: text}})
    job.log(f"stored new credentials in the secret {name}")
    if needs_restart:
        # As `kubectl rollout restart` does. No role can allow deleting just these pods, whose names are random.
        annotations = {"kubectl.kubernetes.io/restartedAt": datetime.now(UTC).isoformat()}
        job.api.patch("deployments", gateway, {"spec": {"template": {"metadata": {"annotations": annotations}}}})
    return ""
