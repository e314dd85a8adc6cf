"""Starts a lab with Argo CD and Pebble.

These programs have their own suite, because Traefik replaces the built-in ingress in `real_programs`.
"""

import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest

from edgekube.lib import pki
from edgekube.lib.formats import yaml
from tests.support import argo_cd
from tests.support.e2e.harness import running_lab
from tests.support.registry import Registry
from tests.system.apps.automation.shop import HOST, Repository, application
from tests.system.apps.real_programs.clients import CLIENT_MACHINE, start_name_server
from tests.system.apps.real_programs.images import Contents, Recipe, build_image
from tests.system.apps.real_programs.objects import apply, wait_for_workloads

RECIPE = Recipe(
    contents=Contents(
        packages=("busybox", "git", "lego", "pebble", "redis-server"), conda_package=argo_cd.PACKAGE
    ),
    entrypoint=(),
)


def programs(ingress_address):
    """Return the objects of all programs. Pebble resolves the shop's host to the address of the ingress."""
    files = sorted(Path(__file__).parent.glob("*.yaml"))
    items = [each for file in files for each in yaml.load_all(file.read_bytes())]
    for each in items:
        if (each["kind"], each["metadata"]["name"]) == ("Deployment", "pebble"):
            each["spec"]["template"]["spec"]["hostAliases"] = [{"ip": ingress_address, "hostnames": [HOST]}]
    return items


def pebble_secret():
    """Return the Secret with the certificate of Pebble's own API."""
    now = datetime.now(UTC)
    authority = pki.new_authority("home", now)
    pair = pki.issue(authority, pki.Subject(name="pebble", hosts=("pebble",)), now)
    files = {"ca.crt": authority.certificate, "tls.crt": pair.certificate, "tls.key": pair.key}
    data = {name: content.decode() for name, content in files.items()}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "pebble"}, "stringData": data}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Yield a cluster in which all programs are ready."""
    folder = tmp_path_factory.mktemp("automation")
    config, layer = build_image("automation", RECIPE)
    with running_lab(
        folder / "lab",
        name="automation",
        nodes=2,
        # node1 runs the built-in ingress only in a lab that publishes its ports.
        publish_address="127.0.0.80",
        agent_flags=(f"--private-registry={folder / 'registries.yaml'}",),
    ) as cluster:
        with Registry(cluster.lab).running(folder) as registry:
            registry.push("automation", config=config, layer=layer)
            apply(cluster, argo_cd.definitions())
            cluster.kubectl("wait", "--for=condition=Established", "crd", "--all")
            apply(cluster, [*argo_cd.settings(), pebble_secret(), *programs(cluster.lab.address("node1"))])
            wait_for_workloads(cluster, ("default", argo_cd.NAMESPACE))
        shutil.rmtree(folder / "registry")
        cluster.lab.power(CLIENT_MACHINE, "on")
        start_name_server(cluster)
        yield cluster
    shutil.rmtree(folder / "lab/disks")


@pytest.fixture(scope="module")
def repository(cluster):
    """Return the shop's git repository, whose first commit Argo CD has deployed."""
    apply(cluster, [application()])
    repository = Repository(cluster)
    repository.wait_until_healthy(repository.commit(version="1", setting="a"))
    return repository
