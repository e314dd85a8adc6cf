"""Starts a lab with one server and two nodes, installs the applications, and sets them up."""

import json
import shutil
from datetime import UTC, datetime

import pytest

from edgekube.lib import pki
from tests.support.e2e.harness import running_lab
from tests.support.registry import Registry
from tests.system.apps.real_programs import objects
from tests.system.apps.real_programs.clients import (
    CLIENT_MACHINE,
    Browser,
    HomeAssistant,
    Mosquitto,
    NodeRed,
    PostgreSql,
    Prometheus,
    start_name_server,
)
from tests.system.apps.real_programs.images import RECIPES, build_image


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Yield a cluster in which all applications are ready.

    The registry is stopped by then, so a node cannot replace an image that it loses in a power cut.
    """
    folder = tmp_path_factory.mktemp("apps")
    images = {name: build_image(name) for name in RECIPES}
    with running_lab(
        folder / "lab",
        name="apps",
        nodes=2,
        server_flags=("--disable=traefik",),
        agent_flags=(f"--private-registry={folder / 'registries.yaml'}",),
    ) as cluster:
        with Registry(cluster.lab).running(folder) as registry:
            for name in RECIPES:
                config, layer = images.pop(name)
                registry.push(name, config=config, layer=layer)
            objects.apply(cluster, objects.definitions())
            cluster.kubectl("wait", "--for=condition=Established", "crd", "--all")
            objects.apply(cluster, objects.applications())
            objects.wait_for_workloads(cluster, ("default", "monitoring"))
        shutil.rmtree(folder / "registry")
        cluster.lab.power(CLIENT_MACHINE, "on")
        start_name_server(cluster)
        yield cluster
    # The disks hold several gigabytes of images.
    shutil.rmtree(folder / "lab/disks")


@pytest.fixture(scope="module")
def browser(cluster, tmp_path_factory):
    """Return an HTTP client that trusts the certificate of the IngressRoute."""
    folder = tmp_path_factory.mktemp("certificate")
    now = datetime.now(UTC)
    authority = pki.new_authority("home", now)
    pair = pki.issue(authority, pki.Subject(name="monitoring", hosts=("monitoring.home.arpa",)), now)
    for name, content in (
        ("ca.crt", authority.certificate),
        ("tls.crt", pair.certificate),
        ("tls.key", pair.key),
    ):
        (folder / name).write_bytes(content)
    files = (f"--cert={folder}/tls.crt", f"--key={folder}/tls.key")
    cluster.kubectl("-n", "monitoring", "create", "secret", "tls", "certificate", *files)
    return Browser(cluster, folder / "ca.crt")


@pytest.fixture(scope="module")
def mosquitto(cluster):
    return Mosquitto(cluster)


@pytest.fixture(scope="module")
def node_red(browser):
    client = NodeRed(browser)
    client.deploy_flow()
    return client


@pytest.fixture(scope="module")
def home_assistant(browser, mosquitto):
    """Return a client of a Home Assistant whose `sensor.cellar` shows the MQTT topic `cellar/humidity`."""
    client = HomeAssistant.create_owner(browser)
    client.connect_to_broker()
    sensor = {"name": "Cellar", "unique_id": "cellar", "state_topic": "cellar/humidity"}
    mosquitto.publish("homeassistant/sensor/cellar/config", json.dumps(sensor))
    return client


@pytest.fixture(scope="module")
def prometheus(browser):
    return Prometheus(browser)


@pytest.fixture(scope="module")
def postgresql(cluster):
    return PostgreSql(cluster)
