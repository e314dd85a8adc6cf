"""Checks `docs/development/agent-protocol.md` with a node that follows it and shares no code with edgekube.

The node talks to the real hub and API server, through Mosquitto with TLS and the production access rules.
"""

import ast
import base64
import json
import re
import secrets
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.node.identity import node_user
from edgekube.client.control.informer import Informers
from edgekube.client.typed import Client
from edgekube.protocol import tunnel_messages, wire
from edgekube.protocol.base import Message
from edgekube.protocol.sequence import encode
from edgekube.protocol.topics import Topics
from edgekube.server.broker.mosquitto import HUB, HUB_DOWN
from edgekube.server.hub.hub import Hub
from edgekube.testing.board import FakeClock
from tests.support import independent_node
from tests.support.independent_node import IndependentNode, Kind, RequestFailed
from tests.support.mqtt import ONE, MqttLab
from tests.support.mqtt import running as transports_running
from tests.support.paths import REPO_ROOT
from tests.support.pods import build_pod
from tests.support.served_api import serving, tasks_of
from tests.support.waiting import until

PAGE = REPO_ROOT / "docs/development/agent-protocol.md"
TOPICS = Topics("c")
NODE = Key("", "n1")
POD = Key("default", "web")
POD_KEY = "v1/pods/default/web"
CONFIG_MAP_KEY = "v1/configmaps/default/web"
RUNNING = {"phase": "Running", "podIP": "10.42.0.7", "podIPs": [{"ip": "10.42.0.7"}]}
LONG_TEXT = "This text is long enough to be compressed. " * 50


@pytest.fixture
async def lab(tmp_path):
    folder = tmp_path / "mqtt"
    folder.mkdir()
    lab = MqttLab(folder)
    await lab.start_broker()
    yield lab
    await lab.kill_broker()


@pytest.fixture
async def cluster(schemas, tmp_path):
    """An API server with a Node that has no status yet, because it has only just joined."""
    async with serving(schemas, tmp_path) as cluster:
        await cluster.client.create(core.NODES, core_v1.Node(metadata=meta_v1.ObjectMeta(name=NODE.name)))
        account = core_v1.ServiceAccount(metadata=metadata("default"))
        await cluster.client.create(core.SERVICE_ACCOUNTS, account)
        yield cluster


@pytest.fixture
def node(lab):
    """The independent node. It reports the example Node of the page."""
    lab.issue(ONE)
    node = IndependentNode(
        TOPICS.cluster,
        NODE.name,
        port=lab.port,
        authority=lab.folder / "ca.crt",
        certificate=lab.folder / f"{ONE}.crt",
        key=lab.folder / f"{ONE}.key",
    )
    example = re.search(r"```json\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]
    node.report_node(json.loads(example.replace("node1", NODE.name)))
    return node


@pytest.fixture
async def hub(cluster, lab):
    async with hub_running(cluster, lab) as hub:
        yield hub


@asynccontextmanager
async def hub_running(cluster, lab):
    """Run a new hub with two broker connections, as a server does."""
    uplink = lab.open(HUB, will=Message(TOPICS.hub_will, b""))
    downlink = lab.open(HUB_DOWN)
    informers = Informers(cluster.client)
    hub = Hub(
        uplink,
        cluster.client,
        informers,
        TOPICS,
        epoch=secrets.token_hex(6),
        clients=lambda name: Client(cluster.server.local(node_user(name))),
        system_clock=FakeClock(synchronized=True),
        downlink_transport=downlink,
    )
    async with transports_running(uplink, downlink), tasks_of(informers.run(), hub.run()):
        yield hub


def metadata(name):
    return meta_v1.ObjectMeta(name=name, namespace="default")


async def create_pod(client, name):
    """Create a pod on the node, and a ConfigMap with the same name that the pod uses."""
    await client.create(
        core.CONFIG_MAPS, core_v1.ConfigMap(metadata=metadata(name), data={"text": LONG_TEXT})
    )
    container = {"image": "localhost/web", "envFrom": [{"configMapRef": {"name": name}}]}
    pod = build_pod(name, {"nodeName": NODE.name}, container=container, namespace="default")
    return await client.create(core.PODS, pod)


async def create_service(client, name):
    spec = core_v1.ServiceSpec(type="ExternalName", external_name="example.com")
    await client.create(core.SERVICES, core_v1.Service(metadata=metadata(name), spec=spec))


async def wait_for_ready_status(client, status):
    async def has_status():
        conditions = (await client.get(core.NODES, NODE)).status.conditions
        return any(each.type == "Ready" and each.status == status for each in conditions)

    await until(has_status, f"the Ready condition is {status}")


async def wait_until_settled(node, hub):
    """Wait until the node is in sync with this hub, and each side has confirmed the other's messages."""

    def is_settled():
        if not node.in_sync or node.unconfirmed or node.hub_epoch != hub.sessions.epoch:
            return False
        sync = hub.sessions.get(NODE.name).sync
        return sync.last_ack >= sync.required_ack > 0

    await until(is_settled)
    assert hub.uplink.malformed == 0
    assert hub.uplink.unknown_kinds == 0


async def test_node_is_ready_from_its_first_status_report_until_it_shuts_down(cluster, hub, node):
    assert not (await cluster.client.get(core.NODES, NODE)).status.conditions
    async with node.connected():
        await wait_until_settled(node, hub)
        await wait_for_ready_status(cluster.client, "True")
        registered = await cluster.client.get(core.NODES, NODE)
        assert registered.metadata.labels["kubernetes.io/hostname"] == "n1"
        assert registered.status.allocatable["pods"] == "110"
        assert "v1/nodes//n1" in node.objects

        node.announce_shutdown()
        await wait_for_ready_status(cluster.client, "False")


async def test_node_receives_a_pod_and_reports_its_status_and_termination(cluster, hub, node):
    async with node.connected():
        await wait_until_settled(node, hub)
        await create_pod(cluster.client, "web")
        await until(lambda: node.objects.keys() >= {POD_KEY, CONFIG_MAP_KEY})
        pod = node.objects[POD_KEY]
        assert pod["spec"]["containers"][0]["image"] == "localhost/web"
        assert node.objects[CONFIG_MAP_KEY]["data"] == {"text": LONG_TEXT}

        node.report_pod(pod, {**RUNNING, "message": LONG_TEXT})
        assert node.unconfirmed == [Kind.POD_STATUS]
        await wait_until_settled(node, hub)
        status = (await cluster.client.get(core.PODS, POD)).status
        assert (status.phase, status.pod_ip, status.message) == ("Running", "10.42.0.7", LONG_TEXT)

        await cluster.client.delete(core.PODS, POD)
        await until(lambda: "deletionTimestamp" in node.objects[POD_KEY]["metadata"])
        node.report_terminated(pod)
        await until(lambda: node.objects.keys().isdisjoint({POD_KEY, CONFIG_MAP_KEY}))


async def test_mqtt_requests_from_a_node_are_answered_with_a_result_or_an_error(cluster, hub, node):
    pod = await create_pod(cluster.client, "web")
    async with node.connected():
        await wait_until_settled(node, hub)
        _seconds, is_synchronized, _uptime = await node.request("time")
        assert is_synchronized is True

        token, _expiry = await node.request("token", ["default", "default", "", 0, "web", pod.metadata.uid])
        claims = json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))
        assert claims["sub"] == "system:serviceaccount:default:default"
        assert claims["kubernetes.io"]["pod"]["uid"] == pod.metadata.uid

        with pytest.raises(RequestFailed, match="unknown subject"):
            await node.request("weather")


@pytest.mark.parametrize("uses_checksums", [False, True], ids=["full-digest", "bucket-checksums"])
async def test_reconnected_node_receives_only_objects_that_changed_while_it_was_offline(
    cluster, hub, node, uses_checksums
):
    client = cluster.client
    node.uses_checksums = uses_checksums
    for name in ("web", "unchanged", "deleted"):
        await create_pod(client, name)
        await create_service(client, name)
    async with node.connected():
        await wait_until_settled(node, hub)
        await until(lambda: {"v1/pods/default/deleted", "v1/services/default/deleted"} <= node.objects.keys())
        # The node's own report has changed its Node, and that broadcast may arrive after the confirmation.
        await until(lambda: node.objects["v1/nodes//n1"]["metadata"].get("labels"))
    before = set(node.objects)
    node.received.clear()

    await client.patch(core.CONFIG_MAPS, POD, {"data": {"text": "changed"}})
    await client.delete(core.PODS, Key("default", "deleted"), grace=0)
    await client.delete(core.SERVICES, Key("default", "deleted"))
    await create_service(client, "added")
    await wait_for_ready_status(client, "Unknown")

    async with node.connected():
        await wait_until_settled(node, hub)
        await wait_for_ready_status(client, "True")
    assert sorted(node.received) == [CONFIG_MAP_KEY, "v1/services/default/added"]
    assert node.objects[CONFIG_MAP_KEY]["data"] == {"text": "changed"}
    assert before - node.objects.keys() == {
        "v1/pods/default/deleted",
        "v1/configmaps/default/deleted",
        "v1/services/default/deleted",
    }


async def test_node_resyncs_objects_and_resends_pod_status_after_a_server_restart(cluster, lab, node):
    client = cluster.client
    await create_pod(client, "web")
    async with node.connected():
        async with hub_running(cluster, lab) as hub:
            await wait_until_settled(node, hub)
            node.report_pod(node.objects[POD_KEY], RUNNING)
            await wait_until_settled(node, hub)
            await until(lambda: node.objects["v1/nodes//n1"]["metadata"].get("labels"))
        node.received.clear()

        await client.patch(core.CONFIG_MAPS, POD, {"data": {"text": "changed"}})
        # Simulate a store that has lost a confirmed report.
        await client.patch(core.PODS, POD, {"status": {"phase": "Pending"}}, subresource="status")

        async with hub_running(cluster, lab) as hub:
            await wait_until_settled(node, hub)
            assert node.received == [CONFIG_MAP_KEY]
            assert node.objects[CONFIG_MAP_KEY]["data"] == {"text": "changed"}
            assert (await client.get(core.PODS, POD)).status.phase == "Running"


def test_mqtt_protocol_document_lists_and_describes_every_message_kind():
    text = PAGE.read_text().partition("\n## Message kinds\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (\d+) \| (\w+) \| (?:Hub to node|Node to hub|Broadcast)", text, re.MULTILINE)
    assert {name: int(number) for number, name in rows} == {
        kind.name: kind.value for kind in wire.MessageKind
    }
    assert set(re.findall(r"^### (\w+)$", text, re.MULTILINE)) == set(wire.MessageKind.__members__)


@pytest.mark.parametrize("module", [wire, tunnel_messages], ids=["wire", "tunnel"])
def test_mqtt_protocol_document_lists_every_request_type_and_its_fields(module):
    text = PAGE.read_text()
    subjects = {value for name, value in vars(module).items() if name.endswith("_REQUEST")}
    assert subjects
    assert subjects <= set(re.findall(r"^### `([\w-]+)`$", text, re.MULTILINE))

    structs = [value for value in vars(module).values() if isinstance(value, type(msgspec.Struct))]
    assert structs
    assert {struct.__struct_fields__ for struct in structs} - documented_arrays(text) == set()


def documented_arrays(text):
    """Return the field names of each array that is written as `[a: int, b: str]`, including nested ones."""
    arrays = set()
    innermost = re.compile(r"\[([^][]*)\](?!\()")
    while found := innermost.findall(text):
        arrays.update(tuple(re.findall(r"(\w+): ", fields)) for fields in found)
        text = innermost.sub("array", text)
    return arrays


def test_example_message_in_mqtt_protocol_document_matches_the_encoder_output():
    assert encode("a1", 7, wire.MessageKind.ACK, wire.Ack("h.1", 2, 1)).hex(" ") in PAGE.read_text()


def imported_packages(source):
    """Return the top-level packages that Python source code imports. A relative import counts as "."."""
    packages = set()
    for statement in ast.walk(ast.parse(source)):
        if isinstance(statement, ast.Import):
            packages.update(alias.name.partition(".")[0] for alias in statement.names)
        elif isinstance(statement, ast.ImportFrom):
            packages.add("." if statement.level else statement.module.partition(".")[0])
    return packages


def test_standalone_mqtt_test_client_imports_only_paho_msgpack_and_the_standard_library():
    assert imported_packages("def f():\n import edgekube.server.hub\n from . import mqtt") == {
        "edgekube",
        ".",
    }
    packages = imported_packages(Path(independent_node.__file__).read_text())
    assert packages - sys.stdlib_module_names == {"msgpack", "paho"}
    assert "importlib" not in packages
