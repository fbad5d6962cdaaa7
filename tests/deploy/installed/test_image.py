"""The image, and clusters of its containers with the variables, volumes and probes that Compose and Kubernetes give."""

import json
import os
import re
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import trustme
from fakes.kubernetes import documents
from installing.containers import Container, Site, run, site_of
from installing.deploy_files import (
    COMPOSE,
    DOCKERFILE,
    GATEWAY_MANIFEST,
    MANIFEST,
    commands,
    parsed,
    pod_variables,
    reading_through_gateway,
    resource,
)
from installing.images import PYTHON, Buildah, Image
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.s3_server import BUCKET, running_s3_server, s3_variables

ADDED_MB_MAX = 140  # what the image adds to its base
BACKUP_MANIFEST = MANIFEST.with_name("backup.yaml")
COUNT_AUTHORITIES = "import ssl; print(len(ssl.create_default_context().get_ca_certs()))"
APPEND = "rewind --timeout 60 append greetings --type Said --data"


@pytest.fixture(scope="module")
def image(buildah: Buildah, debian: Path) -> Image:
    """Build the image as the top of its file says."""
    base, root = buildah.copy_of(debian)
    shutil.rmtree(root / "var/lib/apt/lists")  # as in Debian's own images
    buildah("config", "--env=CFLAGS=-O0", base)  # Optimizing the native module would take most of a minute.
    buildah("commit", "--rm", base, f"python:{PYTHON}-slim")
    ((build,),) = commands(DOCKERFILE)
    buildah("build", "--pull-never", *build.removeprefix("docker build").split())
    return Image(buildah, "rewind")


def container_of(
    image: Image, site: Site, host: str, variables: Mapping[str, str], *volumes: str, user: str = ""
) -> Container:
    """Return a new container of the image."""
    return site.container(
        image.new_root(),
        host,
        user=user or image.config["User"],
        directory=image.config["WorkingDir"],
        variables=[*image.config["Env"], *(f"{name}={value}" for name, value in variables.items())],
        volumes=volumes,
    )


def composed(image: Image, site: Site, name: str, volumes: Path) -> Container:
    """Return a new container of a service. A new volume begins as a copy of the folder that it covers."""
    service = parsed(COMPOSE)["services"][name]
    container = container_of(
        image, site, name, service.get("environment", {}), *(f"{volumes}/{v}" for v in service["volumes"])
    )
    for volume, target, *_ in (each.split(":") for each in service["volumes"]):
        if not (volumes / volume).exists():
            run("cp", "--archive", f"{container.root}{target}", volumes / volume)
    return container


def executed(path: Path, engine: str) -> list[str]:
    """Return the commands at a file's top that an engine runs in a container, up to any pipe or redirection."""
    return [found[1] for lines in commands(path) for line in lines if (found := re.search(engine + "([^|>]*)", line))]


def test_the_image_is_small_has_certificates_but_no_tools_and_is_not_root(image: Image, debian: Path) -> None:
    with site_of(["n1"]) as site:
        container = container_of(image, site, "n1", {})

        assert container.shell("id -u") == "10001\n"
        # The other tests rely on this: Compose and the manifests drop all capabilities too.
        assert re.search(r"^CapEff:\s0+$", container.run("cat", "/proc/self/status"), re.MULTILINE)
        assert container.shell("which gcc pip || true", "find /opt/rewind -writable") == ""
        assert int(container.run("python", "-c", COUNT_AUTHORITIES)) > 0
        size_mb, base_mb = (
            int(run("du", "-sm", "--exclude=var/lib/apt/lists", root).split()[0]) for root in (container.root, debian)
        )
        assert size_mb - base_mb < ADDED_MB_MAX


def test_a_container_without_a_key_does_not_serve(image: Image) -> None:
    with site_of(["a.example"]) as site:
        container = container_of(
            image, site, "a.example", {"REWIND_NAME": "a.example", "REWIND_SEEDS": "a.example:7071"}
        )

        output = container.shell(f"timeout {WAIT_MAX_S} {' '.join(image.config['Cmd'])} 2>&1 || echo ended with $?")

    assert "/etc/rewind/cluster.key" in output
    assert output.endswith("ended with 2\n")


def test_three_containers_bootstrap_a_cluster_lose_one_and_get_it_back(image: Image, tmp_path: Path) -> None:
    services = parsed(COMPOSE)["services"]
    with site_of(list(services)) as site:
        composed(image, site, "key", tmp_path).run(*services["key"]["command"])
        n1, n2, n3 = nodes = [composed(image, site, name, tmp_path) for name in ("n1", "n2", "n3")]
        for node in nodes:
            node.start(*image.config["Cmd"])
        n1.wait_for("all is well", "rewind status")
        n1.shell(*executed(COMPOSE, "docker compose exec (?:-T )?n1 "))
        n1.run(*services["n1"]["healthcheck"]["test"][1:])
        n1.wait_for("wants credentials", "env -u REWIND_CREDENTIALS rewind status")

        for _ in range(2):  # It runs at each `up`.
            composed(image, site, "gateway-user", tmp_path).run(*services["gateway-user"]["command"])
        composed(image, site, "gateway", tmp_path).start(*services["gateway"]["command"])

        n3.kill()
        n1.wait_for("n3:7070 is down", "rewind status")
        n1.shell(f"{APPEND} '\"without n3\"'")

        composed(image, site, "key", tmp_path).run(*services["key"]["command"])  # as at each `up`
        composed(image, site, "n3", tmp_path).start(*image.config["Cmd"])
        n1.wait_for("all is well", "rewind status")
        assert n2.stop_node() == 0  # so that there is no majority without n3
        n1.shell(f"{APPEND} '\"with n3\"'")

        read = n1.shell("rewind --credentials shop.rewind --timeout 60 --json read greetings")
        # The gateway has kept running through both failures.
        n1.wait_for('"data":"with n3"', reading_through_gateway("http://gateway:7073", "greetings", "shop.rewind"))

    assert [json.loads(line)["data"] for line in read.splitlines()] == ["hello", "without n3", "with n3"]


def store_secrets(folder: Path, secrets: Mapping[str, bytes], spec: Any) -> None:
    """Write files with the owner and the mode that Kubernetes gives the secrets of a pod."""
    for name, content in secrets.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).parent.chmod(0o755)
        (folder / name).write_bytes(content)
        os.chown(folder / name, 0, spec["securityContext"]["fsGroup"])
        (folder / name).chmod(spec["volumes"][0]["secret"]["defaultMode"])


def volumes_of(container: Any, folder: Path) -> list[str]:
    """Return the mounts of a manifest's container, with each volume in a subfolder of its name."""
    return [
        f"{folder / each['name']}:{each['mountPath']}:{'ro' if each.get('readOnly') else 'rw'}"
        for each in container["volumeMounts"]
    ]


def check_gateway_pod(image: Image, site: Site, node: Container, folder: Path) -> None:
    """Start a pod of the gateway with the secrets that its file asks for, and read through it from a node's pod."""
    spec = documents(GATEWAY_MANIFEST)[-1]["spec"]["template"]["spec"]
    (gateway,), authority = spec["containers"], trustme.CA()
    issued = authority.issue_cert("rewind-gateway")
    add_user, print_file = executed(GATEWAY_MANIFEST, "kubectl exec rewind-0 -- ")
    node.shell(add_user)
    secrets = {
        "user/gateway.rewind": node.shell(print_file).encode(),
        "tls/tls.crt": issued.cert_chain_pems[0].bytes(),
        "tls/tls.key": issued.private_key_pem.bytes(),
    }
    store_secrets(folder, secrets, spec)
    container_of(image, site, "rewind-gateway", {}, *volumes_of(gateway, folder)).start(*gateway["command"])

    (node.root / "tmp/authority.crt").write_bytes(authority.cert_pem.bytes())
    (node.root / "tmp/authority.crt").chmod(0o644)
    url = f"https://rewind-gateway:{gateway['ports'][0]['containerPort']}"
    node.wait_for('"type":"Said"', reading_through_gateway(url, "greetings", "shop.rewind", "authority.crt"))


def test_pods_bootstrap_a_cluster_answer_their_probes_and_admit_a_fourth(image: Image, tmp_path: Path) -> None:
    spec = resource("StatefulSet")["spec"]["template"]["spec"]
    (node,) = spec["containers"]
    mounts = {each["name"]: each["mountPath"] for each in node["volumeMounts"]}
    ports = {each["name"]: each["containerPort"] for each in node["ports"]}
    probes = [node[f"{kind}Probe"]["httpGet"] for kind in ("startup", "liveness", "readiness")]
    hosts = {f"rewind-{n}": f"rewind-{n}.{resource('Service')['metadata']['name']}.shop.svc" for n in range(4)}
    for name in ("key", *hosts):
        (tmp_path / name).mkdir()
        os.chown(tmp_path / name, 0, spec["securityContext"]["fsGroup"])
        (tmp_path / name).chmod(0o2775)

    with site_of(["operator", "rewind-gateway", *hosts.values()]) as site:
        container_of(image, site, "operator", {}, f"{tmp_path}/key:/root", user="0:0").shell(commands(MANIFEST)[0][0])
        (tmp_path / "key/cluster.key").chmod(spec["volumes"][0]["secret"]["defaultMode"])
        key = f"{tmp_path}/key:{mounts['key']}:ro"
        first, *others, fourth = (
            container_of(image, site, host, pod_variables(pod, "shop"), key, f"{tmp_path / pod}:{mounts['data']}")
            for pod, host in hosts.items()
        )
        for pod in (first, *others):
            pod.start(*image.config["Cmd"])
        first.wait_for("all is well", "rewind status")
        first.shell(*executed(MANIFEST, "kubectl exec rewind-0 -- "))

        first.shell("unset REWIND_SERVERS", f"REWIND_CREDENTIALS=shop.rewind {APPEND} 1")
        for probe in probes:
            fourth.get(f"http://{site.address(hosts['rewind-0'])}:{ports[probe['port']]}{probe['path']}")

        check_gateway_pod(image, site, first, tmp_path)

        fourth.start(*image.config["Cmd"])
        first.wait_for(f"{hosts['rewind-3']}:{ports['clients']}", "rewind --json status")


def test_pods_back_up_to_s3_verify_and_restore_a_lost_volume(image: Image, tmp_path: Path) -> None:
    """All containers have the one node's address, so that they share the loopback device with the S3 server."""
    host, url, spec = (
        "rewind-0.rewind.shop.svc",
        f"s3://{BUCKET}/shop",
        resource("StatefulSet")["spec"]["template"]["spec"],
    )
    backup, verify = (job["spec"]["jobTemplate"]["spec"]["template"]["spec"] for job in documents(BACKUP_MANIFEST))
    (restore,) = parsed(MANIFEST.with_name("restore.yaml"))["spec"]["template"]["spec"]["initContainers"]
    add_user, print_file, expect_backups = executed(BACKUP_MANIFEST, "kubectl exec rewind-0 -- ")
    alone = {"REWIND_SEEDS": f"{host}:7071", "REWIND_SERVERS": f"{host}:7070", "REWIND_REPLICATION_FACTOR": "1"}
    of_node, filled_in = pod_variables("rewind-0", "shop") | alone, {"s3://BUCKET/PREFIX": url}
    for name in ("data", "key", "tmp", "s3"):
        (tmp_path / name).mkdir()
        os.chown(tmp_path / name, 0, spec["securityContext"]["fsGroup"])
        (tmp_path / name).chmod(0o2775)

    with site_of([host]) as site:
        node = container_of(image, site, host, of_node, *volumes_of(spec["containers"][0], tmp_path))
        for path in ("key/cluster.key", "backup-key/backup.key"):
            key = node.shell("rewind-node key new.key >&2", "cat new.key", "rm new.key")
            store_secrets(tmp_path, {path: key.encode()}, spec)
        node.start(*image.config["Cmd"])
        node.shell(f"{APPEND} 1", add_user, expect_backups)
        store_secrets(tmp_path, {"backup-user/backup.rewind": node.shell(print_file).encode()}, backup)
        events = node.shell("rewind --json read greetings")

        with running_s3_server(tmp_path / "s3", node.on_network) as server:

            def run_pod(container: Any, *options: str) -> str:
                variables = {each["name"]: each.get("value") for each in container["env"]}
                if container is restore:
                    variables = {name: of_node.get(name, value) for name, value in variables.items()}
                variables |= s3_variables(f"http://127.0.0.1:{server.port}")
                program, *words = (filled_in.get(word, word) for word in container["command"])
                return container_of(image, site, host, variables, *volumes_of(container, tmp_path)).run(
                    program, *options, *words
                )

            point = json.loads(run_pod(backup["containers"][0], "--json"))
            run_pod(verify["containers"][0])
            node.kill()
            node.shell('rm -r "$REWIND_DATA_DIR"')
            filled_in |= {"$(URL)": url, "$(ID)": point["cluster_id"], "$(TIME)": point["until"]}
            run_pod(restore)
        node.start(*image.config["Cmd"])

        assert node.shell("rewind --timeout 60 --json read greetings") == events != ""
