"""The chart and the plain manifests on a real Kubernetes, by the commands of the manual, while a writer appends."""

import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

import pytest
import trustme
from real_kubernetes.commands import OLD_VERSION, ROOT, VERSION, header
from real_kubernetes.namespace import NODES, cluster, is_ready, manual, until

ZONES = ["zone-a", "zone-b", "zone-c"]
GATEWAY = "--set gateway.enabled=true,gateway.tlsSecret=rewind-gateway-tls"
# A machine has the host's few cores, and must take the pods of two scenarios while one of them ends.
SMALL = "--set resources.requests.cpu=100m,gateway.resources.requests.cpu=100m,jobs.resources.requests.cpu=400m"
FEW_PARTITIONS = "--set partitions=4"  # Idle partitions take much of those cores.
WITHOUT_BACKUP = "--set backup.enabled=false"
LOSE_ALL_VOLUMES = (f"kubectl delete pvc {NODES} --wait=false", f"kubectl delete pods {NODES}")


def install(kube, writer, *options):
    *secrets, helm = manual("install")
    kube.run(*secrets, " ".join((helm, SMALL, FEW_PARTITIONS, *options)))
    kube.run(*manual("user"))
    writer.start()


def write_certificate(kube):
    authority = trustme.CA()
    issued = authority.issue_cert("rewind-gateway", f"rewind-gateway.{kube.name}.svc")
    authority.cert_pem.write_to_path(kube.home / "authority.crt")
    issued.cert_chain_pems[0].write_to_path(kube.home / "gateway-http.crt")
    issued.private_key_pem.write_to_path(kube.home / "gateway-http.key")


def store_certificate(kube):
    write_certificate(kube)
    kube.run("kubectl create secret tls rewind-gateway-tls --cert ~/gateway-http.crt --key ~/gateway-http.key")


def check_gateway(kube):
    key = r"""$(sed -n 's/^secret-key = "\(.*\)".*/\1/p' ~/shop.rewind)"""
    url = f"https://rewind-gateway.{kube.name}.svc:7073/v1/read?stream=counter-0"
    read = kube.repeat(f'curl --fail --max-time 30 --cacert ~/authority.crt -H "Authorization: Bearer {key}" "{url}"')
    assert "Counted" in read


def run_job(kube, cron_job):
    """Run a job of a CronJob to its end, and return its log."""
    job = kube.run(f'kubectl create job "now-$(date +%s)" --from cronjob/{cron_job} --output name').strip()
    return kube.run(f"kubectl wait {job} --for=condition=Complete --timeout=10m", f"kubectl logs {job}")


def back_up(kube):
    """Take a backup, and return the variables with which the manual restores it."""
    run_job(kube, "rewind-backup")
    cluster_id = kube.status()["cluster_id"]
    listed = kube.run("set -a; . ~/s3.env", "rewind --json backup list s3://BUCKET/PREFIX")
    until_time = max(row["until"] for row in map(json.loads, listed.splitlines()) if row["cluster_id"] == cluster_id)
    return {"URL": kube.bucket_url, "ID": cluster_id, "TIME": until_time, "REPLICAS": 3}


def check_pods_wait_without_volumes(kube):
    kube.run(*LOSE_ALL_VOLUMES)
    kube.repeat("kubectl logs rewind-0 | grep 'bootstrap.*never'")
    until(lambda: [pod["status"]["phase"] for pod in kube.pods().values()] == ["Running"] * 3, "all pods run")
    assert "all is well" not in kube.refusal("kubectl exec rewind-0 -- rewind status --wait --timeout 20")
    assert not any(map(is_ready, kube.pods().values()))


def check_jobs_may_delete_only_nodes(kube):
    delete = f"kubectl delete pod --dry-run=server --as system:serviceaccount:{kube.name}:rewind-jobs"
    kube.run(f"{delete} rewind-0")
    assert "cannot delete" in kube.refusal(f"{delete} rewind-test")


def check_hosts(kube, status):
    machines = {name: pod["spec"]["nodeName"] for name, pod in kube.pods().items()}
    assert {node["name"]: node["labels"]["host"] for node in status["nodes"]} == machines


def versions(kube):
    return {node["version"] for node in kube.well()["nodes"]}


def zones(status):
    return sorted(node["labels"]["zone"] for node in status["nodes"])


def secret(kube, name):
    return kube.items(f"secret {name}")[name]["data"]


@pytest.mark.usefixtures("bucket")
def test_01_three_commands_install_a_secure_cluster_in_three_zones_with_gateway_and_backup(kube, writer):
    store_certificate(kube)
    monitoring = "--set networkPolicy.enabled=true,monitoring.dashboard.enabled=true,http.metricsOpen=true"
    labels = "--set commonLabels.team=shop,persistence.labels.team=shop"

    install(kube, writer, "--wait", "--set partitions=null", GATEWAY, monitoring, labels)
    kube.run(*manual("keys"))

    status = kube.well()
    assert (status["keys"]["secure"], zones(status), bool(status["backup"])) == (True, ZONES, True)
    assert "was created with 6" in kube.refusal("upgrade --set partitions=16")
    assert {(kube.home / name).stat().st_mode & 0o777 for name in ("cluster.key", "backup.key")} == {0o600}
    check_gateway(kube)
    assert "ok, restorable" in run_job(kube, "rewind-backup-verify")
    assert "rewind_ready" in kube.run(f"curl --fail http://rewind-0.rewind.{kube.name}.svc:7072/metrics")
    assert '"Tested"' in kube.run(*manual("test"))
    check_jobs_may_delete_only_nodes(kube)
    assert not kube.items("pods,jobs,pvc,secrets,configmaps --selector app.kubernetes.io/name,team!=shop")

    gateways = "pods --selector app.kubernetes.io/name=rewind-gateway"
    old = kube.items(gateways)
    kube.run("kubectl delete secret rewind-gateway-user", "upgrade")
    until(lambda: kube.items(gateways).keys().isdisjoint(old), "the gateways with the revoked key have ended")
    check_gateway(kube)


def test_01_the_output_of_helm_template_installs_a_cluster_whose_zones_come_from_the_machines(kube, writer):
    values = f"--set zoneFrom=machine,podAntiAffinity=shared {SMALL} {FEW_PARTITIONS}"
    template = f"helm template rewind deploy/helm/rewind --skip-tests {values}"

    kube.run(f"{template} | kubectl apply --filename -")
    kube.run("kubectl wait job/rewind-before job/rewind-after --for=condition=Complete --timeout=10m", *manual("user"))
    writer.start()

    status = kube.well()
    assert (status["keys"]["secure"], zones(status)) == (True, ZONES)
    check_hosts(kube, status)


@pytest.mark.usefixtures("bucket")
def test_02_an_upgrade_from_the_last_release_and_its_rollback_keep_the_key(kube, writer, old_release):
    kube.folder = old_release
    install(kube, writer, "--set commonLabels.team=shop")
    kube.folder = ROOT
    key, containers = secret(kube, "rewind"), kube.containers()

    kube.run(f"upgrade --set image.tag={OLD_VERSION}", *manual("test"))
    assert kube.containers() == containers
    with kube.one_pod_away_at_most():
        kube.run(*manual("upgrade"))
        assert versions(kube) == {VERSION}
        kube.run(*manual("rollback"), REVISION=1)
        assert versions(kube) == {OLD_VERSION}

    assert secret(kube, "rewind") == key


@pytest.mark.usefixtures("machines")
def test_03_upgrades_with_a_wrong_image_a_wrong_option_a_pod_down_and_a_drain_stop_one_pod_at_most(kube, writer):
    install(kube, writer, WITHOUT_BACKUP)
    containers = kube.containers()

    assert "empty cluster would replace rewind" in kube.refusal("upgrade --set fullnameOverride=other")
    assert "rewind-before" in kube.refusal("upgrade --set image.tag=missing,jobs.startSeconds=10")
    assert kube.containers() == containers

    with kube.one_pod_away_at_most():
        wrong = """upgrade --set-json 'extraEnv=[{"name": "REWIND_LOG_LEVEL", "value": "loud"}]'"""
        assert "loud" in kube.refusal(wrong)
        kube.run(*manual("rollback"), REVISION=1)
        assert len(kube.containers().items() & containers.items()) == 2

        kube.well()
        containers, machine = kube.containers(), kube.machine_of("rewind-1")
        kube.run(*manual("drain"), MACHINE=machine)
        kube.refusal(
            "upgrade --set podLabels.interrupted=yes --timeout 30s"
        )  # Its job goes on, until the next upgrade.
        with ThreadPoolExecutor() as pool:
            restart = pool.submit(kube.run, *manual("restart"))
            kube.repeat("kubectl logs job/rewind-after | grep 'not ready: rewind-1'")
            assert all("deletionTimestamp" not in pod["metadata"] for pod in kube.pods().values())
            kube.run(f"kubectl uncordon {machine}")

            kube.repeat("kubectl logs job/rewind-after | grep evicted")
            machine = kube.machine_of("rewind-0")
            kube.run(*manual("drain"), f"kubectl uncordon {machine}", MACHINE=machine)
            restart.result()

    assert not kube.containers().items() & containers.items()


@pytest.mark.usefixtures("machines")
def test_04_a_drain_after_a_power_cut_is_refused(kube, writer, capsys):
    install(kube, writer, WITHOUT_BACKUP)
    kube.well()
    containers, other = kube.containers(), kube.machine_of("rewind-1")
    (drain,) = manual("drain")

    machine, cut_s = kube.machine_of("rewind-2"), time.time()
    cluster("off", machine)
    kube.run("kubectl wait pdb/rewind --for=jsonpath={.status.currentHealthy}=1 --timeout=10m")
    pods = kube.pods()
    assert is_ready(pods.pop("rewind-2")), "the survivors must notice the loss before Kubernetes does"
    changes = [each for pod in pods.values() for each in pod["status"]["conditions"] if each["type"] == "Ready"]
    noticed_s = max(datetime.fromisoformat(each["lastTransitionTime"]).timestamp() for each in changes)
    with capsys.disabled():
        print(f"\nthe survivors were not ready {noticed_s - cut_s:.0f} s after the power cut")  # noqa: T201
    # This lasts until the survivors are ready again, and Kubernetes has given the machine up.
    assert "disruption budget" in kube.refusal(f"{drain} --timeout 80s", MACHINE=other)
    cluster("up")

    until(lambda: kube.containers()["rewind-2"] != containers["rewind-2"], "the machine has started its pod again")
    kube.well()
    assert [name for name, found in kube.containers().items() if found != containers[name]] == ["rewind-2"]


@pytest.mark.usefixtures("machines")
def test_05_scaling_to_5_3_5_0_and_5_restarts_no_container_and_a_blocked_removal_is_refused(kube, writer):
    def balanced_status():
        status = kube.well()
        return not status["work"] and all(node["replicas"] for node in status["nodes"]) and status

    def scale(count):
        kube.run(*manual("scale"), REPLICAS=count)
        status = until(balanced_status, "the rebalance has ended")
        zone_of = {node["name"]: node["labels"]["zone"] for node in status["nodes"]}
        assert len(zone_of) == len(kube.claim_sizes()) == count
        check_hosts(kube, status)
        for partition in status["partitions"][1:]:
            assert sorted(zone_of[replica["node"]] for replica in partition["replicas"]) == ZONES
        assert {pod["status"]["containerStatuses"][0]["restartCount"] for pod in kube.pods().values()} == {0}

    install(kube, writer, WITHOUT_BACKUP, "--set podAntiAffinity=shared")
    containers = kube.containers()

    for count in (5, 3, 5):
        scale(count)
    assert kube.containers().items() > containers.items()

    machine = kube.machine_of("rewind-1")
    kube.run(f"kubectl cordon {machine}", "kubectl delete pod rewind-1")
    # The controller notices that only after some seconds. A removal that began before would wait for the pod.
    kube.repeat("kubectl exec rewind-0 -- rewind node remove rewind-3,rewind-4 --dry-run | grep answer")
    assert "is blocked" in kube.refusal(*manual("scale"), REPLICAS=3)
    kube.run(f"kubectl uncordon {machine}")
    assert [node["duty"] for node in kube.well()["nodes"]] == ["active"] * 5

    with writer.outage():
        kube.run(*manual("scale"), REPLICAS=0)
        assert "the cluster is stopped" in kube.refusal(*manual("test"))
        assert "the stopped cluster has 5 nodes" in kube.refusal(*manual("scale"), REPLICAS=3)
        scale(5)


@pytest.mark.usefixtures("machines")
def test_06_volumes_are_enlarged_without_a_restart_and_that_of_a_lost_machine_is_replaced(kube, writer):
    install(kube, writer, WITHOUT_BACKUP)
    containers, nodes = kube.containers(), {node["id"] for node in kube.well()["nodes"]}

    kube.run(*manual("enlarge"))
    assert kube.containers() == containers
    assert "cannot shrink from 200Gi to 100Gi" in kube.refusal(*manual("rollback"), REVISION=1)
    cluster("off", machine := kube.machine_of("rewind-1"))
    kube.run(*manual("forget"), *manual("replace")[:-1], MACHINE=machine)
    cluster("up")  # as its replacement
    kube.run(manual("replace")[-1])

    assert list(kube.claim_sizes().values()) == ["200Gi"] * 3
    assert len({node["id"] for node in kube.well()["nodes"]} - nodes) == 1


def test_07_a_new_installation_continues_with_the_kept_claims_but_not_without_the_key(kube, writer):
    *_, helm = manual("install")
    again = f"{helm} {SMALL} {FEW_PARTITIONS} {WITHOUT_BACKUP}"
    uninstall = ("helm uninstall rewind", f"kubectl wait pod {NODES} --for=delete --timeout=10m")
    install(kube, writer, WITHOUT_BACKUP)
    kube.run(*manual("keys")[:-1])
    cluster_id = kube.well()["cluster_id"]

    with writer.outage():
        kube.run(*uninstall, again)
    with writer.outage():
        kube.run(*uninstall, "kubectl delete secret rewind")
        assert "a new key would lock out all users" in kube.refusal(again)
        kube.run("kubectl create secret generic rewind --from-file ~/cluster.key", again)

    assert kube.well()["cluster_id"] == cluster_id
    writer.check()
    kube.run(*manual("delete"), again, "kubectl delete secret shop", *manual("user"))
    writer.start()
    assert kube.well()["cluster_id"] != cluster_id


@pytest.mark.usefixtures("bucket")
def test_08_two_lost_volumes_are_recovered(kube, writer):
    _, *recover = manual("recover")
    install(kube, writer)
    kube.run(*manual("keys"))

    with writer.outage(loses_events=True):
        cluster_id = kube.well()["cluster_id"]
        assert "replicas=0" in kube.refusal(*recover, ID=cluster_id, REPLICAS=3)
        kube.run("kubectl delete pvc data-rewind-{1,2} --wait=false", "kubectl delete pod rewind-{1,2}")
        assert cluster_id in kube.run(*manual("stop")).splitlines()[0]
        assert cluster_id in kube.refusal(*manual("recover"), ID="0" * 32, REPLICAS=3)
        kube.run(*recover, ID=cluster_id, REPLICAS=3)
    kube.run(*manual("recovered"), REPLICAS=3)

    assert kube.well()["origin"]["source_cluster"] == cluster_id
    assert not any("initContainers" in pod["spec"] for pod in kube.pods().values())


@pytest.mark.usefixtures("bucket")
def test_08_all_volumes_are_lost_and_restored_twice_first_with_a_wrong_id(kube, writer):
    volume = "backup.extraVolumes[0].name=ca,backup.extraVolumes[0].configMap.name=kube-root-ca.crt"
    mount = "backup.extraVolumeMounts[0].name=ca,backup.extraVolumeMounts[0].mountPath=/etc/ca"
    install(kube, writer, f"--set '{volume},{mount}'")
    kube.run(*manual("keys"))

    with writer.outage(loses_events=True):
        first = back_up(kube)
        check_pods_wait_without_volumes(kube)
        kube.run(*manual("clear"))
        assert "all volumes of the cluster are gone" in kube.refusal(*manual("scale"), REPLICAS=3)
        assert first["ID"] in kube.refusal(*manual("restore"), **first | {"ID": "0" * 32})
        kube.run(*manual("clear"), *manual("restore"), **first)
    with writer.outage(loses_events=True):
        second = back_up(kube)
        kube.run(*manual("clear"), *manual("restore"), **second)
    kube.run(*manual("restored"), REPLICAS=3)

    origin = kube.well()["origin"]
    assert origin["source_cluster"] == second["ID"] != first["ID"]
    assert origin["time"] == second["TIME"]


@pytest.mark.usefixtures("bucket")
def test_08_standbys_follow_a_backup_outlast_a_restart_and_take_over(kube, writer):
    def wait_for(point):
        for number in range(3):
            kube.repeat(f"kubectl logs standby-rewind-{number} | grep 'up to {point['TIME']}'")

    def of_standby(line):
        return line.replace("rewind deploy/", "standby deploy/")

    install(kube, writer)
    first, (*_, helm), (upgrade,) = back_up(kube), manual("install"), manual("function")
    values = '--set existingSecret=rewind,http.metricsOpen=true,restore.follow=true --set-string restore.cluster="$ID"'
    kube.run(f"{of_standby(helm)} {SMALL} {values}", **first)
    wait_for(first)
    metrics = kube.run(f"curl --fail http://standby-rewind-0.standby-rewind.{kube.name}.svc:7072/metrics")
    kube.run("kubectl delete pod standby-rewind-1")
    without_values = "upgrade --set restore.follow=false,restore.cluster="
    assert "set restore.until" in kube.refusal(of_standby(upgrade), without_values)

    with writer.outage():  # The writer is stopped by giving it the new addresses.
        kube.run(r"sed -i -E 's/(rewind-[0-9])\.rewind\./standby-\1.standby-rewind./g' ~/shop.rewind")
        last = back_up(kube)
        kube.run("kubectl exec rewind-0 -- rewind append too-late --type Said --data 1")
        (check,) = manual("old-nodes")
        assert "check-stopped" in kube.refusal(check, **last)
        kube.run(*manual("go-back"), **last)
        last = back_up(kube)
        kube.run(check, **last)
        kube.run(of_standby(upgrade), *manual("switch"), **last)

    assert "rewind_standby_age_seconds" in metrics


@pytest.mark.usefixtures("bucket")
def test_09_a_rotated_key_outlasts_an_upgrade(kube, writer):
    def reach(step):
        until(lambda: kube.status()["keys"]["rotation"] == step, f"the next step is {step}")

    def renew():
        kube.run(*manual("renew"))
        writer.fetch_credentials()
        kube.repeat(*manual("drop-old"))

    store_certificate(kube)
    install(kube, writer, GATEWAY, "--set gateway.replicas=1")
    kube.run(*manual("keys"))
    old = secret(kube, "rewind")

    kube.run("change_key --add")
    reach("renew")
    renew()
    reach("swap")
    kube.run("change_key --swap")
    reach("restart")
    kube.run(*manual("restart"))
    reach("drop")
    kube.run("change_key --drop")
    reach(None)
    renew()
    secrets = [secret(kube, name) for name in ("rewind", "rewind-gateway-user", "rewind-backup-user")]
    kube.run(*manual("restart"))

    assert [secret(kube, name) for name in ("rewind", "rewind-gateway-user", "rewind-backup-user")] == secrets
    assert secrets[0] != old
    check_gateway(kube)
    run_job(kube, "rewind-backup")


def use_manifests(kube, source):
    """Work in a copy of a version's manifests."""
    kube.folder = shutil.copytree(source / "deploy/kubernetes", kube.home / "manifests", dirs_exist_ok=True)
    edit(kube, "rewind.yaml", 'cpu: "1"', "cpu: 100m")
    edit(kube, "backup.yaml", "s3://BUCKET/PREFIX", kube.bucket_url)


def edit(kube, name, old, new):
    text = (kube.folder / name).read_text("utf-8")
    assert old in text
    (kube.folder / name).write_text(text.replace(old, new), encoding="utf-8")


def install_manifests(kube, writer, source):
    use_manifests(kube, source)
    for paragraph in header(kube.folder / "rewind.yaml"):
        kube.run(*paragraph)
    writer.start()


def adopt(kube, *options):
    (helm,) = manual("adopt")
    kube.folder, key, cluster_id = ROOT, secret(kube, "rewind"), kube.well()["cluster_id"]
    with kube.one_pod_away_at_most():
        kube.run(" ".join((helm, SMALL, *options)))
    assert versions(kube) == {VERSION}
    assert (secret(kube, "rewind"), kube.well()["cluster_id"], zones(kube.well())) == (key, cluster_id, ZONES)


def test_10_the_chart_adopts_and_upgrades_the_manifests_of_the_last_release(kube, writer, old_release):
    install_manifests(kube, writer, old_release)
    kube.folder = ROOT

    assert "was created with 6," in kube.refusal(f"{manual('adopt')[0]} {SMALL} {FEW_PARTITIONS}")
    adopt(kube)


def test_10_the_manifests_upgrade_those_of_the_last_release_scale_in_and_enlarge(kube, writer, old_release):
    install_manifests(kube, writer, old_release)

    use_manifests(kube, ROOT)
    kube.run("kubectl apply --filename rewind.yaml", "./restart.sh")
    assert versions(kube) == {VERSION}

    containers = kube.containers()
    cluster("up", "4")
    kube.run("kubectl scale statefulset/rewind --replicas 4")
    until(lambda: len(kube.well()["nodes"]) == 4, "the fourth node has joined")
    kube.run(*manual("scale-in", "manifests"))
    cluster("off", "machine-4")
    kube.run(*manual("forget"), MACHINE="machine-4")
    edit(kube, "rewind.yaml", "storage: 100Gi", "storage: 200Gi")
    kube.run(*manual("enlarge", "manifests"))

    assert list(kube.claim_sizes().values()) == ["200Gi"] * 3
    assert (len(kube.well()["nodes"]), kube.containers()) == (3, containers)


@pytest.mark.usefixtures("bucket")
def test_10_the_manifests_are_followed_through_a_recovery_and_two_restores_and_then_adopted(kube, writer):
    def follow(lines, **variables):
        for line in lines:
            kube.repeat(line) if line.startswith("kubectl logs") else kube.run(line, **variables)

    install_manifests(kube, writer, ROOT)
    write_certificate(kube)
    for name in ("gateway.yaml", "backup.yaml"):
        kube.run(*header(kube.folder / name)[0])
    assert {(kube.home / name).stat().st_mode & 0o777 for name in ("gateway.rewind", "backup.rewind")} == {0o600}
    check_gateway(kube)
    kube.run("kubectl scale deployment/rewind-gateway --replicas 0")

    stop, start, wait, remove = header(kube.folder / "recover.yaml")
    with writer.outage(loses_events=True):
        cluster_id = kube.well()["cluster_id"]
        edit(kube, "recover.yaml", "CLUSTER-ID", "f" * 32)
        follow([*stop, *start])
        assert cluster_id in kube.repeat(f"{start[-1]} | grep {cluster_id}")
        edit(kube, "recover.yaml", "f" * 32, f'"{cluster_id}"')
        follow([*stop[1:], *start, wait[0]])
    run_job(kube, "rewind-backup")
    follow([*wait, *remove])

    for loses_volumes in (True, False):
        with writer.outage(loses_events=True):
            choice = back_up(kube)
            if loses_volumes:
                check_pods_wait_without_volumes(kube)
            titles = "clear", "restore", "finish"
            follow([line for title in titles for line in manual(title, "manifests")], **choice)
        status = kube.status()
        assert (status["origin"]["source_cluster"], bool(status["backup"])) == (choice["ID"], True)

    backup = "backup.url=s3://BUCKET/PREFIX,backup.keySecret=rewind-backup-key,backup.envSecret=rewind-s3"
    adopt(kube, GATEWAY, f"--set backup.enabled=true,{backup}")
    check_gateway(kube)
