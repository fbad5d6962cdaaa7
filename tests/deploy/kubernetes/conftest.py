"""Fixtures for the scenarios on a real Kubernetes. `KUBE_KEEP=1` leaves the cluster up, and uses the last image."""

import os
import shlex
import time
from pathlib import Path
from uuid import uuid4

import pytest
from real_kubernetes.commands import OLD_RELEASE, OLD_VERSION, ROOT, VERSION
from real_kubernetes.namespace import HUB, SCRIPT, Namespace, cluster
from real_kubernetes.writer import Writer
from real_nodes.releases import extract
from real_nodes.s3_server import BUCKET, running_s3_server, s3_variables

KUBE_HOME = Path(os.environ.get("KUBE_HOME", "/var/tmp/rewind-kubernetes"))  # noqa: S108 - as in kubernetes.sh


def pytest_runtest_logreport(report):
    """Show a failure at once, because the summary may be an hour away."""
    if report.failed:
        print(f"\n{report.longreprtext}", flush=True)  # noqa: T201


def has_image(version):
    return (KUBE_HOME / f"images/registry.example_rewind_{version}.tar").exists()


@pytest.fixture(scope="session")
def old_release(tmp_path_factory):
    """Return a folder with the source of the last release, from the Git history here or in CHECKOUT."""
    return extract(OLD_RELEASE, tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="session", autouse=True)
def kubernetes(request):
    """Start Kubernetes with the images of this version and of the last release."""
    keeps = os.environ.get("KUBE_KEEP")
    if not has_image(OLD_VERSION):
        cluster("image", request.getfixturevalue("old_release"), f"registry.example/rewind:{OLD_VERSION}")
    if not (keeps and has_image(VERSION)):
        cluster("image", ROOT, f"registry.example/rewind:{VERSION}")
    try:
        cluster("up")
        yield
    finally:
        if not keeps:
            cluster("down")


@pytest.fixture(scope="session")
def s3_server(tmp_path_factory):
    """Return an S3 server in the cluster's network."""
    on_network = ["/usr/bin/env", f"KUBE_HOME={KUBE_HOME}", SCRIPT, "network"]  # The server inherits no variables.
    with running_s3_server(tmp_path_factory.mktemp("s3"), on_network, HUB) as server:
        yield server


@pytest.fixture
def bucket(s3_server, kube):
    """For a test with backups: fill `~/s3.env`."""
    variables = s3_variables(f"http://{HUB}:{s3_server.port}")
    (kube.home / "s3.env").write_text("".join(f"{key}={value}\n" for key, value in variables.items()), "utf-8")


@pytest.fixture
def kube(tmp_path):
    """Return a new namespace, which admits only pods of the Pod Security level `restricted`."""
    name = f"shop-{uuid4().hex[:6]}"
    kube = Namespace(name, tmp_path, f"s3://{BUCKET}/{name}")
    (tmp_path / "s3.env").touch()
    kube.run(
        f"cp {shlex.quote(str(KUBE_HOME))}/state/kubeconfig ~",
        f"kubectl config set-context --current --namespace {name}",
        f"kubectl create namespace {name}",
        f"kubectl label namespace {name} pod-security.kubernetes.io/enforce=restricted",
    )
    yield kube
    print(kube.description())  # noqa: T201 - pytest shows it after a failure
    kube.run(f"kubectl delete namespace {name} --wait=false", "kubectl delete statefulsets,deployments,jobs --all")


@pytest.fixture
def machines(kube):
    """For a test that drains a machine or cuts its power: afterwards, all machines run and accept pods."""
    yield
    cluster("up")
    kube.run("kubectl uncordon --selector kubernetes.io/hostname")


@pytest.fixture
def writer(kube, request, capsys):
    """Return a writer that the test starts. Afterwards, check its events, and print the scenario's figures."""
    began_s, failures, writer = time.monotonic(), request.session.testsfailed, Writer(kube)
    yield writer
    try:
        if request.session.testsfailed == failures:
            events, wait_s = writer.check()
            with capsys.disabled():
                figures = f"{time.monotonic() - began_s:.0f} s, {events} events, longest wait {wait_s:.2f} s"
                print(f"\n{request.node.name}: {figures}")  # noqa: T201
    finally:
        writer.stop()
