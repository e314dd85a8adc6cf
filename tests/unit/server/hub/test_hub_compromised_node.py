"""Tests that a compromised node receives only what its pods need and can write only its own objects."""

import msgspec
import pytest

from edgekube.agent.state.reporter import NodeEvent
from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.api.errors import NotFound
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.metrics_v1beta1 import NODE_METRICS, POD_METRICS
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.endpoints.resource_metrics import metrics_of
from edgekube.protocol.base import Message
from edgekube.protocol.sequence import SequenceSender
from edgekube.protocol.tunnel_messages import TunnelRequest
from edgekube.protocol.wire import MessageKind, MirrorPod, PodTerminated, Resync, UsedServices
from edgekube.server.app.tunnel_relay import RelayProcess
from edgekube.server.hub.sessions.registry import NodeSessions
from edgekube.server.hub.uplink.receiver import Uplink
from tests.support.hub.objects import node_object, node_of
from tests.support.waiting import until

pytestmark = pytest.mark.attack("stolen board", "reads or writes objects that belong to other nodes")

SECRET_ENV = core_v1.EnvVar(
    name="A", value_from=core_v1.EnvVarSource(secret_key_ref=core_v1.SecretKeySelector(name="db", key="p"))
)
CONTAINER = core_v1.Container(name="main", image="localhost/x")


@pytest.fixture
async def shop(cluster):
    """Add a namespace with a Secret that node n1 does not use, and a pod on another node."""
    meta = meta_v1.ObjectMeta(name="shop")
    await cluster.client.create(core.NAMESPACES, core_v1.Namespace(metadata=meta))
    secret = core_v1.Secret(
        metadata=meta_v1.ObjectMeta(name="db", namespace="shop"), string_data={"p": "hidden"}
    )
    await cluster.client.create(core.SECRETS, secret)
    await cluster.pod("theirs", node="n2")
    return cluster


async def send_reports(link, *reports):
    """Send the reports, and wait until the hub has processed all of them."""
    for report in reports:
        report()
    await until(lambda: link.unconfirmed == 0, "the hub has confirmed all reports")


@pytest.mark.parametrize(
    "spec",
    [
        {"image_pull_secrets": (core_v1.LocalObjectReference(name="db"),)},
        {"containers": (msgspec.structs.replace(CONTAINER, env=(SECRET_ENV,)),)},
        {
            "containers": (
                msgspec.structs.replace(
                    CONTAINER,
                    env_from=(core_v1.EnvFromSource(secret_ref=core_v1.SecretEnvSource(name="db")),),
                ),
            )
        },
        {"init_containers": (msgspec.structs.replace(CONTAINER, name="i", env=(SECRET_ENV,)),)},
        {"volumes": (core_v1.Volume(name="v", secret=core_v1.SecretVolumeSource(secret_name="db")),)},
        {
            "volumes": (
                core_v1.Volume(
                    name="v",
                    persistent_volume_claim=core_v1.PersistentVolumeClaimVolumeSource(claim_name="db"),
                ),
            )
        },
        {"service_account_name": "default"},
    ],
)
async def test_mirror_pod_cannot_reference_secrets_claims_or_service_accounts(shop, spec):
    pod = core_v1.Pod(
        metadata=meta_v1.ObjectMeta(
            name="m-n1", namespace="shop", annotations={"kubernetes.io/config.hash": "x"}
        ),
        spec=core_v1.PodSpec(**{"containers": (CONTAINER,), **spec}),
    )
    async with shop.hub_running(), shop.node_running() as link:
        await send_reports(link, lambda: link.reporter.node_status(node_object()))
        await send_reports(link, lambda: link.reporter.mirror_pod(pod))
        with pytest.raises(NotFound):
            await shop.client.get(core.PODS, Key("shop", "m-n1"))
        assert not list(link.cache.secrets)


async def test_node_can_emit_events_only_about_itself_and_its_own_pods(shop, monkeypatch):
    monkeypatch.setattr("edgekube.server.hub.uplink.event_reports.RETRY_SECONDS", 0.01)
    own = await shop.pod("own")
    targets = {
        "v1/pods": [Key("default", "theirs"), Key("shop", "none"), Key("default", "own")],
        "v1/secrets": [Key("shop", "db")],
        "v1/nodes": [Key("", "n2"), Key("", "n1")],
    }
    async with shop.hub_running(), shop.node_running() as link:
        events = [
            NodeEvent(path, key, own.metadata.uid, "Warning", "Phishing", f"{path} {key}")
            for path, keys in targets.items()
            for key in keys
        ]
        await send_reports(link, *(lambda event=event: link.reporter.event(event) for event in events))
        object_names = [
            event.involved_object.name
            for namespace in ("default", "shop")
            for event in (await shop.client.list(core.EVENTS, namespace=namespace)).items
            if event.reason == "Phishing"
        ]
        assert sorted(object_names) == ["n1", "own"]


async def test_server_ignores_metrics_that_a_node_reports_for_pods_of_other_nodes(shop, summaries):
    """An autoscaler would act on such forged metrics."""
    await shop.client.create(core.NODES, node_object())
    await shop.pod("own")
    usage = {
        "cpu": {"time": "2026-01-01T00:00:00Z", "usageNanoCores": 1},
        "memory": {"workingSetBytes": 1024},
    }
    pods = [
        {"podRef": {"namespace": "default", "name": name}, "containers": [{"name": "main", **usage}], **usage}
        for name in ("theirs", "own")
    ]
    async with shop.hub_running(), shop.node_running() as link:
        await until(lambda: link.cache.pods.get(Key("default", "own")))
        shop.hub.summaries.subscribe(summaries.__setitem__)
        link.reporter.stats(msgspec.json.encode({"node": usage, "pods": pods}))

        async def names():
            return [pod["metadata"]["name"] for pod in await list_items(shop, POD_METRICS)]

        await until(names, "metrics for the node's own pod are listed")
        assert await names() == ["own"]
        (node,) = await list_items(shop, NODE_METRICS)
        assert (node["metadata"]["name"], node["metadata"]["labels"]) == (
            "n1",
            {"kubernetes.io/hostname": "n1"},
        )


@pytest.mark.parametrize("bad_fields", [{"time": "never"}, {"usageNanoCores": "many"}])
def test_malformed_node_metrics_are_not_served(bad_fields):
    usage = {
        "cpu": {"time": "2026-01-01T00:00:00Z", "usageNanoCores": 1, **bad_fields},
        "memory": {"workingSetBytes": 1},
    }
    assert not list(metrics_of(NODE_METRICS, msgspec.json.encode({"node": usage}), entries=[None]))


async def list_items(cluster, resource):
    return (await cluster.client.list(resource)).items


@pytest.mark.parametrize(
    "label",
    [
        "node-restriction.kubernetes.io/vault",
        "node-role.kubernetes.io/control-plane",
        "kubernetes.io/hostname",
    ],
)
async def test_node_cannot_change_restricted_labels(shop, label):
    async with shop.hub_running(), shop.node_running() as link:
        await send_reports(link, lambda: link.reporter.node_status(node_object()))
        forged = node_object(**{label: "n2"})
        status = msgspec.structs.replace(forged.status, capacity={"cpu": "8"})
        await send_reports(
            link, lambda: link.reporter.node_status(msgspec.structs.replace(forged, status=status))
        )
        node = await node_of(shop)
        assert node.metadata.labels == {"kubernetes.io/hostname": "n1"}
        assert node.status.capacity == {"cpu": "8"}, "the rest of the report must still be applied"


def handled_senders(kind, body, senders):
    """Send one message from each sender, and return the nodes whose messages reach the handler."""
    uplink = Uplink(NodeSessions("hub"), lambda _node: None)
    sender = SequenceSender("x")
    handled = []
    uplink.register(kind, type(body), lambda node, *_: handled.append(node))
    for node in senders:
        uplink.receive(Message(f"ek/c/n/{node}/up", sender.encode(kind, body)))
    return handled


@pytest.mark.parametrize(
    ("kind", "body", "sent"),
    [
        (MessageKind.POD_TERMINATED, PodTerminated("a", "x" * 4_000_000, "u"), 8),
        (MessageKind.RESYNC, Resync({}, b"", UsedServices(None)), 200),
    ],
    ids=["inflates", "requests a full resync"],
)
async def test_expensive_messages_exhaust_only_the_sending_nodes_rate_limit(kind, body, sent, monkeypatch):
    monkeypatch.setattr("edgekube.server.hub.uplink.receiver.KIB_PER_SECOND", 1.0)
    handled = handled_senders(kind, body, ["n1"] * sent + ["n2"])
    assert 0 < handled.count("n1") < sent
    assert handled[-1] == "n2"


async def test_server_drops_a_message_from_a_node_that_contains_too_many_json_objects():
    raw = b'{"spec":{"containers":[' + b"{}," * 100_000 + b"{}]}}"
    assert not handled_senders(MessageKind.MIRROR_POD, MirrorPod(raw), ["n1"])


@pytest.mark.parametrize("removal", ["replaced", "deleted", "kept by a finalizer"])
async def test_node_loses_tunnel_relay_access_when_it_is_deleted_or_replaced(cluster, removal):
    relay = RelayProcess(0)
    key = Key("", "n1")
    async with (
        cluster.hub_running() as hub,
        cluster.node_running() as stolen_node,
        cluster.node_running("n2"),
    ):
        hub.serve_tunnels(relay)
        await until(lambda: cluster.settled("n1", "n2"))
        assert (await stolen_node.requests.tunnel(TunnelRequest(bytes(32), ("n2",)))).secret in relay._keys
        if removal == "replaced":
            await cluster.client.patch(
                core.NODES, key, {"metadata": {"annotations": {KEY_ANNOTATION: "new"}}}
            )
        else:
            await cluster.client.delete(
                core.NODES, key, propagation="Background" if removal == "deleted" else "Orphan"
            )
        await until(lambda: not relay._keys)
