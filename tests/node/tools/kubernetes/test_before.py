"""The job that checks and prepares an installation, an upgrade or a rollback."""

import json
from copy import deepcopy

import pytest
from fakes.helm_jobs import FakeJob

from rewind_node.tools.kubernetes import after, before
from rewind_node.tools.kubernetes.api import JobError

RESTORE = ["rewind-node", "restore", "s3://a/b"]


def run(namespace, **values):
    before.run(FakeJob(namespace, **values))


def refusal(namespace, **values):
    """Return the reason of a refusal, which must have changed nothing."""
    namespace.objects["jobs", "rewind-before"]["spec"].clear()
    objects = deepcopy(namespace.objects)
    with pytest.raises(JobError) as raised:
        run(namespace, **values)
    assert (namespace.objects, namespace.actions) == (objects, [])
    return str(raised.value)


def lose_claims(namespace):
    for name in namespace.names("persistentvolumeclaims"):
        del namespace.objects["persistentvolumeclaims", name]


def test_an_installation_makes_a_key_once_and_lets_the_pods_bootstrap(namespace):
    run(namespace)
    key = namespace.get("secrets", "rewind")
    run(namespace)

    assert key == namespace.get("secrets", "rewind")
    assert list(key["data"]) == ["cluster.key"]
    assert namespace.state == {"bootstrap": "auto", "digest": "new", "size": "3", "storage_class": ""}
    assert namespace.get("jobs", "rewind-before")["spec"] == {}, "a long removal must not meet the limit for the start"


def test_an_upgrade_needs_no_running_cluster_and_keeps_bootstrap_off(namespace):
    namespace.install()
    namespace.failures[""] = "no node answers"

    run(namespace, digest="next", replicas=5)

    assert namespace.state == {
        "bootstrap": "never",
        "digest": "next",
        "partitions": "16",
        "size": "5",
        "storage_class": "",
    }


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"volume_size": "100G"}, "cannot shrink from 100Gi to 100G"),
        ({"storage_class": "fast"}, "cannot change their class"),
        ({"partitions": 32}, "created with 16"),
        ({"replicas": 1}, "cannot shrink below 3"),
        ({"existing_secret": "other"}, "there is no secret other"),
        ({"existing_secret": "other"}, "must be a pre-install hook"),
        ({"preparation": RESTORE}, "upgrade with replicas=0"),
    ],
)
def test_values_that_would_harm_a_running_cluster_are_refused(namespace, values, reason):
    namespace.install()

    assert reason in refusal(namespace, **values)


def forget_variables(namespace):
    namespace.objects["statefulsets", "rewind"]["spec"]["template"]["spec"]["containers"][0]["env"].clear()


def uninstall(namespace):
    for kind in ("statefulsets", "pods"):
        for name in namespace.names(kind):
            del namespace.objects[kind, name]


def test_without_a_value_a_cluster_keeps_its_partitions_through_upgrades_and_a_reinstallation(namespace):
    namespace.install()

    for change in (forget_variables, uninstall):
        run(namespace)
        change(namespace)
    run(namespace)

    assert "created with 16" in refusal(namespace, partitions=6)
    run(namespace, partitions=16)


@pytest.mark.parametrize("state", [{"bootstrap": "auto", "partitions": "3"}, {"partitions": "0"}, {}])
def test_the_number_of_partitions_that_a_cluster_has_chosen_is_recorded(namespace, state):
    namespace.install()
    forget_variables(namespace)
    namespace.partitions = 6
    namespace.state.update(state)

    run(namespace)
    after.run(FakeJob(namespace))
    uninstall(namespace)

    assert "created with 6" in refusal(namespace, partitions=16)


def test_a_cluster_whose_partitions_are_not_recorded_is_asked_for_them(namespace):
    namespace.install()
    forget_variables(namespace)
    namespace.partitions = 6

    assert "created with 6" in refusal(namespace, partitions=16)
    run(namespace, partitions=6)


def test_another_name_is_refused(namespace):
    namespace.install()
    namespace.add("jobs", "other-before", spec={})

    assert "an empty cluster would replace rewind" in refusal(namespace, name="other")


def test_another_secret_must_have_the_same_key(namespace):
    namespace.install()
    namespace.add("secrets", name := "other")

    namespace.failures["status"] = "the key is refused"
    assert "the same key as rewind: the key is refused" in refusal(namespace, existing_secret=name)
    namespace.failures.clear()
    run(namespace, existing_secret=name)


def test_without_the_config_map_only_claims_from_the_same_apply_count_as_new(namespace):
    namespace.install()
    del namespace.objects["configmaps", "rewind-state"], namespace.objects["secrets", "rewind"]

    assert "a new key would lock out all users" in refusal(namespace)
    namespace.add("jobs", "rewind-before", spec={})
    run(namespace)

    assert namespace.names("secrets") == ["rewind"]


def test_an_adoption_keeps_the_size_and_no_pod_gets_the_claim_of_a_removed_node(namespace):
    namespace.install(5)
    del namespace.objects["statefulsets", "rewind"]["metadata"]["labels"]["helm.sh/chart"]
    assert "the cluster has 5 nodes" in refusal(namespace)

    namespace.install(3)
    assert "kubectl delete pvc data-rewind-3" in refusal(namespace, replicas=4)


def test_a_cluster_grows_once_the_named_claims_of_removed_nodes_are_deleted(namespace):
    namespace.install(5)
    namespace.install(3)
    namespace.step()

    for _ in range(2):
        _, name = refusal(namespace, replicas=5).split("kubectl delete pvc ")
        del namespace.objects["persistentvolumeclaims", name]
    run(namespace, replicas=5)

    assert namespace.names("persistentvolumeclaims") == [f"data-{member}" for member in namespace.members]
    assert (namespace.state["size"], namespace.state["bootstrap"], namespace.actions) == ("5", "never", [])


def test_pods_without_their_stateful_set_do_not_count_as_stopped(namespace):
    namespace.install()
    del namespace.objects["statefulsets", "rewind"]

    assert "all nodes must stop together first" in refusal(namespace, preparation=RESTORE)


def test_the_values_of_a_restore_let_no_member_be_left_out(namespace):
    namespace.install(5)
    pod = namespace.objects["statefulsets", "rewind"]["spec"]["template"]["spec"]
    pod["initContainers"] = [{"name": "restore", "command": RESTORE}]

    assert "remove the values of `restore`" in refusal(namespace, preparation=RESTORE)
    namespace.scale(0)
    assert "would leave out the volume data-rewind-4" in refusal(namespace, preparation=RESTORE)


def test_a_cluster_is_not_stopped_during_a_scale_in(namespace):
    namespace.install(5)
    namespace.state["shrinking_to"] = "3"

    assert "upgrade with replicas=3 first" in refusal(namespace, replicas=0)


def test_kept_claims_get_no_new_key(namespace):
    namespace.install()
    del namespace.objects["statefulsets", "rewind"], namespace.objects["secrets", "rewind"]

    assert "a new key would lock out all users" in refusal(namespace)


def test_a_cluster_that_has_lost_all_volumes_starts_only_with_a_restore_of_any_size(namespace):
    namespace.install(5)
    namespace.scale(0)
    lose_claims(namespace)

    assert "all volumes of the cluster are gone" in refusal(namespace)
    run(namespace, preparation=RESTORE, partitions=32)

    assert (namespace.state["size"], namespace.state["bootstrap"], namespace.actions) == ("3", "never", [])


def test_a_restore_may_be_corrected_until_a_pod_is_ready(namespace):
    namespace.install()
    pod = namespace.objects["statefulsets", "rewind"]["spec"]["template"]["spec"]
    pod["initContainers"] = [{"name": "restore", "command": [*RESTORE, "--mistake"]}]

    assert "all nodes must stop together first" in refusal(namespace, preparation=RESTORE)
    for name in namespace.members:
        namespace.set_pod(name, "crashing")
    run(namespace, preparation=RESTORE, digest="next")

    assert namespace.state["digest"] == "next"


def test_a_stop_removes_no_node_and_the_cluster_cannot_return_with_fewer(namespace):
    namespace.install(5)

    run(namespace, replicas=0)
    namespace.scale(0)

    assert "the stopped cluster has 5 nodes" in refusal(namespace, replicas=3)


def test_a_scale_in_removes_the_last_nodes_and_keeps_their_claims_for_now(namespace):
    namespace.install(5)

    run(namespace, replicas=3)

    assert namespace.actions == ["remove rewind-3,rewind-4"]
    assert (namespace.state["size"], namespace.state["shrinking_to"]) == ("5", "3")


def test_a_blocked_removal_is_not_begun(namespace):
    namespace.install(5)
    namespace.outputs["--dry-run"] = json.dumps({"waits": {"1": "rewind-1 is down"}, "lines": ["rewind-1 is down"]})

    assert "is blocked: rewind-1 is down" in refusal(namespace, replicas=3)


def test_a_removal_that_fails_is_cancelled(namespace):
    namespace.install(5)
    namespace.failures["--wait"] = "not done after 100 s"

    with pytest.raises(JobError, match="all pods stay: not done after 100 s"):
        run(namespace, replicas=3)

    assert namespace.actions == ["undrain rewind-3", "undrain rewind-4"]
    assert "shrinking_to" not in namespace.state


def test_a_return_to_the_old_size_cancels_an_unfinished_scale_in_unless_a_node_has_left(namespace):
    namespace.install(4)
    namespace.state["shrinking_to"] = "3"

    namespace.failures["undrain"] = "there is no node"
    assert "upgrade with replicas=3 first" in refusal(namespace, replicas=4)
    namespace.failures.clear()
    run(namespace, replicas=4)

    assert namespace.actions == ["undrain rewind-3"]
    assert "shrinking_to" not in namespace.state


def test_an_enlargement_patches_the_claims_and_deletes_the_stateful_set_without_its_pods(namespace):
    namespace.install()

    run(namespace, volume_size="102400Mi")
    assert namespace.actions == []
    run(namespace, volume_size="1.5Ti")

    assert namespace.actions == [*(f"enlarge data-rewind-{number}" for number in range(3)), "delete rewind Orphan"]


def test_other_labels_for_the_claims_need_a_new_stateful_set(namespace):
    namespace.install()

    run(namespace, labels={"team": "shop"})
    assert namespace.actions == []
    run(namespace, claim_labels={"team": "shop"})

    assert namespace.actions == ["delete rewind Orphan"]


def test_the_secret_and_the_config_map_get_the_common_labels(namespace):
    run(namespace, labels={"team": "shop", "app.kubernetes.io/name": "other"})

    for item in namespace.get("secrets", "rewind"), namespace.get("configmaps", "rewind-state"):
        assert item["metadata"]["labels"] == {"team": "shop", "app.kubernetes.io/name": "rewind"}


def test_a_key_whose_creation_was_retried_counts_but_a_secret_without_a_key_does_not(namespace):
    first, second, create = FakeJob(namespace), FakeJob(namespace), namespace.create
    namespace.create = lambda *call: create(*call) and create(*call)

    before.run(first)
    del namespace.objects["secrets", "rewind"]["data"]

    with pytest.raises(JobError, match="exists, but has no entry"):
        before.run(second)


@pytest.mark.parametrize(
    "values", [{"storage_class": "fast"}, {"volume_size": "1Gi"}, {"replicas": 1}, {"partitions": 4}]
)
def test_a_first_installation_without_volumes_is_told_how_to_start_over(namespace, values):
    namespace.fail_to_install()
    run(namespace, partitions=16)

    assert "helm uninstall rewind" in refusal(namespace, **values)
    namespace.scale(0)
    del namespace.objects["statefulsets", "rewind"]
    assert "kubectl delete pvc data-rewind-0 data-rewind-1 data-rewind-2" in refusal(namespace, **values)
    lose_claims(namespace)
    run(namespace, **values)


def test_after_an_uninstallation_the_default_class_is_told_from_a_mistyped_one(namespace):
    namespace.fail_to_install()["spec"]["storageClassName"] = "fast"
    del namespace.objects["statefulsets", "rewind"]

    run(namespace)
    namespace.state["storage_class"] = "fast"

    assert "kubectl delete pvc" in refusal(namespace)


def test_a_restore_with_a_mistyped_class_has_a_way_forward(namespace):
    namespace.fail_to_install()
    namespace.state["bootstrap"] = "never"
    pod = namespace.objects["statefulsets", "rewind"]["spec"]["template"]["spec"]
    pod["initContainers"] = [{"name": "restore", "command": RESTORE}]

    assert "kubectl delete statefulset rewind" in refusal(namespace, storage_class="fast", preparation=RESTORE)
    for key in [key for key in namespace.objects if key[0] in ("statefulsets", "pods", "persistentvolumeclaims")]:
        del namespace.objects[key]
    run(namespace, storage_class="fast", preparation=RESTORE)

    assert namespace.state["storage_class"] == "fast"


@pytest.mark.parametrize("sign", ["volumeName", "dataSource", "dataSourceRef", "selector", "phase", "bootstrap"])
def test_nobody_is_told_to_delete_claims_that_may_have_data(namespace, sign):
    claim = namespace.fail_to_install()
    {"phase": claim["status"], "bootstrap": namespace.state}.get(sign, claim["spec"])[sign] = "other"

    assert "kubectl delete" not in refusal(namespace, storage_class="fast")


def test_running_standbys_are_switched_to_by_a_restore_and_not_by_removing_their_values(namespace):
    namespace.install_standbys()

    assert "set restore.until" in refusal(namespace)
    run(namespace, preparation=RESTORE)


def test_a_cluster_that_serves_is_not_replaced_by_standbys(namespace):
    namespace.install()

    assert "must stop together" in refusal(namespace, preparation=[*RESTORE, "--follow"])


def test_the_check_of_a_replaced_cluster_covers_all_nodes_and_only_going_back_starts_them_again(namespace):
    namespace.install(5)
    assert "has 5 nodes" in refusal(namespace, replicas=0, checked_claims=3)

    run(namespace, replicas=0, checked_claims=5)
    run(namespace, replicas=0)
    stopped = dict(namespace.state)
    assert "a switch has replaced this cluster" in refusal(namespace, replicas=5)
    run(namespace, replicas=5, goes_back=True)
    starting = dict(namespace.state)
    after.run(FakeJob(namespace, replicas=5))
    run(namespace, replicas=5)

    assert [state.get("original") for state in (stopped, starting, namespace.state)] == [None, "true", None]
