"""The job `after`, which replaces the outdated pods, and returns when the cluster runs as the release describes it.

A pod whose node runs is only ever *evicted*, so the disruption budget makes this job and a drain take turns. A pod that
is not ready need not be broken: for a minute after the loss of a machine, the survivors report that (`/readyz?peers`).
"""

from collections.abc import Callable

from rewind_node.tools.kubernetes import users
from rewind_node.tools.kubernetes.api import JobError, Object
from rewind_node.tools.kubernetes.job import Job, has_condition, is_serving, is_standby, main_command

WELL_TIMEOUT_S = 20  # After this time the log shows why not all is well, and the wait begins again.
RESTARTS_MAX = 2  # A container that has failed once more than this will hardly start without a change.


def run(job: Job) -> None:
    """Bring all pods up to date. Raises `JobError` if a new pod keeps failing."""
    if not job.release.replicas:
        job.wait(lambda: _stopping(job))
        return
    job.wait(lambda: _replace_next(job, restarts_ready=False))
    if is_standby(job.release.preparation):
        job.log("all standbys are up to date and ready")
        return
    if "original" in job.state():  # All nodes have started with it.
        job.record(original=None)
    job.wait(lambda: _record_partitions(job))
    _finish_scale_in(job)
    if job.release.users:
        job.wait(lambda: _outcome(job, f"{job.release.name}-users-{job.release.digest}", if_gone=users.run))
    # A new or restored cluster gets its backup before any pod restarts.
    if "backup" in job.release.users:
        job.wait(lambda: _first_backup(job))
    job.wait(lambda: _replace_next(job, restarts_ready=True))
    if "gateway" in job.release.users:
        job.wait(lambda: _gateways(job))
    job.log("all pods are up to date and ready")


def _check_current(job: Job) -> None:
    if job.is_superseded():
        raise JobError("a later revision of the release has taken over")


def _record_partitions(job: Job) -> str:
    """Record the number that the cluster has chosen, so that `before` can refuse another one while no node runs."""
    if "partitions" not in job.state():
        job.record(partitions=str(job.partition_count()))
    return ""


def _stopping(job: Job) -> str:
    _check_current(job)
    return _stopping_reason(list(job.pods().values()))


def _stopping_reason(pods: list[Object]) -> str:
    places = ", ".join(f"{_names([pod])} on {pod.get('spec', {}).get('nodeName', 'no machine')}" for pod in pods)
    return places and f"stopping: {places}. On a machine that is off for good, that needs `kubectl delete node MACHINE`"


def _replace_next(job: Job, *, restarts_ready: bool) -> str:
    """Replace at most one outdated pod, and return the reason to go on waiting."""
    _check_current(job)
    stateful_set, pods = job.stateful_set(), job.pods()
    if not stateful_set or stateful_set["status"].get("observedGeneration") != stateful_set["metadata"]["generation"]:
        return "Kubernetes has not seen the new StatefulSet yet"
    staying = [pod for _, pod in sorted(pods.items()) if "deletionTimestamp" not in pod["metadata"]]
    revision = stateful_set["status"]["updateRevision"]
    outdated = [pod for pod in staying if pod["metadata"]["labels"].get("controller-revision-hash") != revision]
    unready = [pod for pod in staying if not has_condition(pod, "Ready")]
    is_any_serving = any(map(is_serving, staying))
    if is_any_serving and not _has_cluster(job):
        job.record(bootstrap="never")
    if broken := _useless(job, outdated, is_any_serving=is_any_serving):
        for pod in broken:
            job.api.delete("pods", pod)
        return f"deleted {_names(broken)}, outdated and not serving"
    for pod in unready:
        _check_starts(pod)
    if not len(staying) == len(pods) == job.release.replicas:
        return _stopping_reason([pod for pod in pods.values() if pod not in staying]) or _count_reason(job, pods)
    if unready:
        is_next = len(unready) == 1 and unready[0] in outdated and _others_are_ready(job, unready[0])
        return _evict(job, unready[0]) if is_next else f"not ready: {', '.join(map(_described, unready))}"
    if outdated and restarts_ready:
        job.rewind("status", "--wait", "--timeout", str(WELL_TIMEOUT_S))
        return _evict(job, outdated[-1])
    return ""


def _count_reason(job: Job, pods: dict[int, Object]) -> str:
    name = job.release.name
    missing = ", ".join(f"{name}-{number}" for number in range(job.release.replicas) if number not in pods)
    if not missing:
        return "Kubernetes has not stopped the surplus pods yet"
    return f"Kubernetes has not created {missing}. If that lasts, `kubectl describe statefulset {name}` says why"


def _has_cluster(job: Job) -> bool:
    return job.state().get("bootstrap") == "never"


def _useless(job: Job, outdated: list[Object], *, is_any_serving: bool) -> list[Object]:
    """Return the outdated pods that serve nobody. They must be deleted, because an exhausted budget protects them too.

    After an installation, a restore or a recovery with wrong values, they include those that wait for the others.
    """
    stopped = [pod for pod in outdated if not _is_running(pod) or is_standby(main_command(pod["spec"]))]
    if not is_any_serving and ((stopped and job.release.preparation) or not _has_cluster(job)):
        return outdated
    return stopped


def _evict(job: Job, pod: Object) -> str:
    _check_current(job)
    if job.api.evict(pod):
        return f"evicted {_names([pod])}, which is outdated"
    return f"the disruption budget does not allow the eviction of {_names([pod])}"


def _others_are_ready(job: Job, pod: Object) -> bool:
    """Return whether the nodes themselves see all others ready. Kubernetes takes a minute to notice a lost machine."""
    others = [node for node in job.status()["nodes"] if node["name"] != pod["metadata"]["name"] and not node["former"]]
    return all(node["state"] == "up" and node["reasons"] == [] for node in others)


def _is_running(pod: Object) -> bool:
    containers = pod["status"].get("containerStatuses", ())
    return any(each["name"] == "node" and "running" in each["state"] for each in containers)


def _containers(pod: Object) -> list[Object]:
    return [*pod["status"].get("initContainerStatuses", ()), *pod["status"].get("containerStatuses", ())]


def _check_starts(pod: Object) -> None:
    """Raise `JobError` with the last output of a container that keeps failing."""
    for container in _containers(pod):
        state = container["state"]
        end = state.get("terminated") or container.get("lastState", {}).get("terminated", {})
        if "running" not in state and end.get("exitCode") and container["restartCount"] >= RESTARTS_MAX:
            raise JobError(
                f"the container {container['name']} of {_names([pod])} keeps exiting with {end['exitCode']}, so no "
                f"further pod is restarted. Roll back, or with Helm 4 upgrade with corrected values.\n"
                f"{end.get('message', '')}"
            )


def _described(pod: Object) -> str:
    """Return a pod's name, and the reason if it cannot be scheduled or started."""
    reasons = [each.get("message") for each in pod["status"].get("conditions", ()) if each["type"] == "PodScheduled"]
    reasons += [each["state"].get("waiting", {}).get("message") for each in _containers(pod)]
    return _names([pod]) + "".join(f" ({reason})" for reason in reasons if reason)


def _names(pods: list[Object]) -> str:
    return ", ".join(pod["metadata"]["name"] for pod in pods)


def _finish_scale_in(job: Job) -> None:
    """Delete the claims of removed nodes, with which a later scale-out would start nodes that cannot join."""
    state, wanted = job.state(), job.release.replicas
    if "shrinking_to" not in state:
        return
    # A pod that was still starting may have joined since. And no claim is deleted unless its node is out for certain.
    job.remove_nodes(job.pod_names(wanted, int(state["size"])))
    _check_current(job)
    for number, claim in job.claims().items():
        if wanted <= number < int(state["size"]):
            job.api.delete("persistentvolumeclaims", claim)
            job.log(f"deleted the claim {claim['metadata']['name']}")
    job.record(size=str(wanted), shrinking_to=None)


def _first_backup(job: Job) -> str:
    """Take a backup if the cluster has none, or return the reason why that cannot begin yet."""
    if job.status()["backup"]:
        return ""
    cron_job = job.api.get("cronjobs", f"{job.release.name}-backup")
    if not cron_job:
        return f"there is no CronJob {job.release.name}-backup"
    name = f"{job.release.name}-backup-{job.release.digest}"
    owner = {"apiVersion": "batch/v1", "kind": "CronJob"} | {key: cron_job["metadata"][key] for key in ("name", "uid")}
    template = cron_job["spec"]["jobTemplate"]
    metadata = template.get("metadata", {}) | {"name": name, "ownerReferences": [owner]}
    job.api.create("jobs", {"metadata": metadata, "spec": template["spec"]})
    job.wait(lambda: "" if job.status()["backup"] else _outcome(job, name, if_gone=_check_backup))
    return ""


def _check_backup(job: Job) -> None:
    if not job.status()["backup"]:
        raise JobError(
            "the first backup has failed, and its job was deleted. To see why, follow the log of another: "
            f"kubectl create job trial --from cronjob/{job.release.name}-backup"
        )


def _gateways(job: Job) -> str:
    """Return the reason to go on waiting for the gateways, or raise `JobError` once Kubernetes has given them up."""
    _check_current(job)
    name = f"{job.release.name}-gateway"
    deployment = job.api.get("deployments", name)
    advice = f"see `kubectl describe replicasets,pods --selector app.kubernetes.io/name={name}`"
    if not deployment or deployment["status"].get("observedGeneration") != deployment["metadata"]["generation"]:
        return f"Kubernetes has not seen the new Deployment {name} yet"
    status = deployment["status"]
    counts = {status.get(key, 0) for key in ("replicas", "updatedReplicas", "readyReplicas")}
    if counts == {deployment["spec"]["replicas"]}:
        return ""
    if any(each.get("reason") == "ProgressDeadlineExceeded" for each in status.get("conditions", ())):
        raise JobError(f"the gateways do not become ready: {advice}")
    return f"the gateways are not ready: {advice}"


def _outcome(job: Job, name: str, if_gone: Callable[[Job], None]) -> str:
    """Return the reason to go on waiting for another job, or raise `JobError` if it has failed.

    Some platforms delete finished jobs at once. Then `if_gone` must make sure that the work is done.
    """
    _check_current(job)
    other = job.api.get("jobs", name)
    if not other:
        if_gone(job)
        return ""
    if has_condition(other, "Failed"):
        raise JobError(f"the job {name} has failed: see `kubectl logs job/{name}`")
    if has_condition(other, "Complete"):
        return ""
    return (
        f"the job {name} has not finished: see `kubectl describe job {name}` "
        f"and `kubectl describe pods --selector job-name={name}`"
    )
