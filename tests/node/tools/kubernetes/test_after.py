"""The job that replaces the outdated pods, and the one that provides the users."""

import json
from base64 import b64decode
from contextlib import nullcontext

import pytest
from fakes.helm_jobs import FakeJob

from rewind_node.tools.kubernetes import after, users
from rewind_node.tools.kubernetes.api import JobError

EVICTIONS = ["evict rewind-2", "evict rewind-1", "evict rewind-0"]


def run(namespace, **values):
    after.run(FakeJob(namespace, **values))


def finish(namespace, job, outcome="Complete"):
    namespace.add("jobs", job, status={"conditions": [{"type": outcome, "status": "True"}]})


def test_outdated_pods_are_evicted_one_by_one_and_current_ones_stay(namespace):
    namespace.install(revision="old")

    run(namespace)
    run(namespace)

    assert namespace.actions == EVICTIONS
    assert {pod["state"] for pod in namespace.labelled("pods", "rewind")} == {"ready"}


def test_bootstrap_is_turned_off_only_once_a_pod_is_ready(namespace):
    namespace.install()
    namespace.state["bootstrap"] = "auto"
    for name in namespace.members:
        namespace.set_pod(name, "unready", "new")

    with pytest.raises(JobError, match=r"not done after .*not ready: rewind-0, rewind-1, rewind-2"):
        run(namespace)
    assert namespace.state["bootstrap"] == "auto"
    for name in namespace.members:
        namespace.set_pod(name, "starting", "new")
    run(namespace)

    assert namespace.state["bootstrap"] == "never"


def test_no_pod_is_evicted_while_not_all_is_well(namespace):
    namespace.install(revision="old")
    namespace.failures["status --wait"] = "attention: rewind-1 is down"

    with pytest.raises(JobError, match="rewind-1 is down"):
        run(namespace)

    assert namespace.actions == []


def test_a_new_pod_that_keeps_failing_stops_the_upgrade_and_the_rollback_deletes_it(namespace):
    namespace.install(revision="old")
    namespace.new_pods = "crashing"

    with pytest.raises(JobError, match=r"(?s)rewind-2 keeps exiting with 2.*no such level"):
        run(namespace)
    namespace.new_pods = "starting"
    for name, state, revision in (("0", "ready", "new"), ("1", "ready", "new"), ("2", "crashing", "old")):
        namespace.set_pod(f"rewind-{name}", state, revision)
    run(namespace)

    assert namespace.actions == ["evict rewind-2", "delete rewind-2"]


@pytest.mark.parametrize("preparation", [[], ["rewind-node", "restore"]])
def test_pods_that_report_a_lost_machine_are_not_taken_for_broken(namespace, preparation):
    namespace.install()
    for name in namespace.members:
        namespace.set_pod(name, "unready")

    with pytest.raises(JobError, match="not ready"):
        run(namespace, preparation=preparation)

    assert namespace.actions == []


def test_a_corrected_recovery_replaces_the_failing_pod_and_those_that_wait_for_it(namespace):
    namespace.install()
    for name, state in zip(namespace.members, ("crashing", "unready", "unready"), strict=True):
        namespace.set_pod(name, state)

    run(namespace, preparation=["rewind-node", "recover"])

    assert namespace.actions == [f"delete {name}" for name in namespace.members]


def test_the_only_unready_pod_goes_first_but_not_while_it_misses_another_node(namespace):
    namespace.install(revision="old")
    namespace.set_pod("rewind-0", "unready")
    lost = {"name": "rewind-1", "former": False, "state": "down", "reasons": None}

    namespace.outputs["status --json"] = json.dumps({"nodes": [lost]})
    with pytest.raises(JobError, match="not ready: rewind-0"):
        run(namespace)
    assert namespace.actions == []
    namespace.outputs.clear()
    run(namespace)

    assert namespace.actions == ["evict rewind-0", *EVICTIONS[:2]]


def test_the_job_stops_when_a_later_revision_has_begun(namespace):
    namespace.install(revision="old")
    namespace.at_pause = lambda: namespace.state.update(digest="later")

    with pytest.raises(JobError, match="a later revision"):
        run(namespace)

    assert namespace.actions == EVICTIONS[:1]


def test_the_claims_of_removed_nodes_are_deleted_only_when_these_have_left(namespace):
    namespace.install(5)
    namespace.state["shrinking_to"] = "3"
    namespace.scale(3)

    namespace.failures["remove"] = "no node answers"
    with pytest.raises(JobError, match="no node answers"):
        run(namespace)
    assert namespace.actions == []
    namespace.failures.clear()
    run(namespace)

    assert namespace.actions == ["remove rewind-3,rewind-4", "delete data-rewind-3", "delete data-rewind-4"]
    assert (namespace.state["size"], "shrinking_to" in namespace.state) == ("3", False)


def test_a_stop_deletes_no_claim(namespace):
    namespace.install()
    namespace.objects["statefulsets", "rewind"]["spec"]["replicas"] = 0

    run(namespace, replicas=0)

    assert (namespace.names("pods"), namespace.actions) == ([], [])


def test_a_cluster_without_a_backup_gets_one_and_its_failure_fails_the_job(namespace):
    namespace.install(revision="old")
    namespace.add("cronjobs", "rewind-backup", spec={"jobTemplate": {"spec": {"backoffLimit": 0}}})
    finish(namespace, "rewind-users-new")

    with pytest.raises(JobError, match="rewind-backup-new has not finished"):
        run(namespace, users=["backup"])
    assert namespace.get("jobs", "rewind-backup-new")["spec"] == {"backoffLimit": 0}
    finish(namespace, "rewind-backup-new", "Failed")
    with pytest.raises(JobError, match="kubectl logs job/rewind-backup-new"):
        run(namespace, users=["backup"])
    finish(namespace, "rewind-backup-new")
    run(namespace, users=["backup"])

    assert namespace.actions == EVICTIONS


def test_the_job_waits_for_the_gateways_and_fails_once_kubernetes_gives_them_up(namespace):
    namespace.install()
    finish(namespace, "rewind-users-new")
    status = {"observedGeneration": 1, "replicas": 3, "updatedReplicas": 1, "readyReplicas": 2}
    namespace.add("deployments", "rewind-gateway", spec={"replicas": 2}, status=status)

    with pytest.raises(JobError, match=r"not done after .*the gateways are not ready"):
        run(namespace, users=["gateway"])
    status["conditions"] = [{"reason": "ProgressDeadlineExceeded"}]
    with pytest.raises(JobError, match="the gateways do not become ready"):
        run(namespace, users=["gateway"])
    status.update(replicas=2, updatedReplicas=2)
    run(namespace, users=["gateway"])


@pytest.mark.parametrize(("phase", "restarts"), [("Running", 2), ("Pending", 1)])
def test_new_credentials_are_stored_and_restart_the_gateways_and_valid_ones_stay(namespace, phase, restarts):
    namespace.install()
    namespace.add("deployments", "rewind-gateway")
    namespace.add("pods", "gateway", "rewind-gateway", status={"phase": phase})

    for text in ("first", "second", ""):
        namespace.outputs["user add gateway"] = text
        users.run(FakeJob(namespace, users=["gateway"]))

    assert b64decode(namespace.get("secrets", "rewind-gateway-user")["data"]["gateway.rewind"]) == b"second"
    assert namespace.actions == ["restart rewind-gateway"] * restarts


def test_the_job_of_an_older_revision_replaces_no_credentials(namespace):
    namespace.install()
    namespace.outputs["user add"] = "credentials"

    users.run(FakeJob(namespace, users=["backup"], digest="older"))

    assert namespace.names("secrets") == ["rewind"]


def test_a_pod_that_kubernetes_does_not_create_is_named(namespace):
    namespace.install(revision="old")
    namespace.at_pause = lambda: namespace.objects.pop(("pods", "rewind-2"))

    with pytest.raises(JobError, match=r"not created rewind-2\..*kubectl describe statefulset rewind"):
        run(namespace)


@pytest.mark.parametrize("succeeds", [True, False])
def test_jobs_that_the_platform_has_deleted_are_judged_by_their_work(namespace, succeeds):
    def end_backup():
        assert namespace.objects.pop(("jobs", "rewind-backup-new"))["metadata"]["labels"]["team"] == "shop"
        namespace.outputs["status --json"] = json.dumps({"backup": succeeds})

    namespace.install()
    template = {"metadata": {"labels": {"team": "shop"}}, "spec": {}}
    namespace.add("cronjobs", "rewind-backup", spec={"jobTemplate": template})
    namespace.outputs["user add"], namespace.at_pause = "credentials", end_backup

    with nullcontext() if succeeds else pytest.raises(JobError, match="the first backup has failed"):
        run(namespace, users=["backup"])

    assert "rewind-backup-user" in namespace.names("secrets")


@pytest.mark.parametrize("is_switch", [False, True])
def test_outdated_standbys_are_replaced_together_and_only_a_switch_asks_for_a_cluster(namespace, is_switch):
    command = namespace.install_standbys()
    namespace.failures = {} if is_switch else {"status": "no node answers"}

    run(namespace, preparation=command[:-1] if is_switch else command)

    assert namespace.actions == ["delete rewind-0", "delete rewind-1", "delete rewind-2"]
