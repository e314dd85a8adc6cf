"""What a board that lies can make the hub do: it gets what its own pods need and writes what is its own."""

import msgspec
import pytest

from edgekube.api.edge.boards import KEY_ANNOTATION
from edgekube.api.errors import NotFound
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.metrics_v1beta1 import NODE_METRICS, POD_METRICS
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.endpoints.resource_metrics import metrics_of
from edgekube.app.server.tunnel_relay import RelayProcess
from edgekube.hub.sessions.registry import NodeSessions
from edgekube.hub.uplink.receiver import Uplink
from edgekube.node_state.reporter import NodeEvent
from edgekube.transport.base import Message
from edgekube.transport.sequence import SequenceSender
from edgekube.transport.tunnel_messages import TunnelRequest
from edgekube.transport.wire import MessageKind, MirrorPod, PodTerminated, Resync, UsedServices
from tests.support.hub.objects import node_object, node_of
from tests.support.waiting import until

pytestmark = pytest.mark.attack("stolen board", "reports what is not its own")

WANTED = core_v1.EnvVar(
    name="A", value_from=core_v1.EnvVarSource(secret_key_ref=core_v1.SecretKeySelector(name="db", key="p"))
)
CONTAINER = core_v1.Container(name="main", image="localhost/x")


@pytest.fixture
async def shop(world):
    """A namespace that the board runs nothing of, with a Secret and a pod on another node."""
    meta = meta_v1.ObjectMeta(name="shop")
    await world.client.create(core.NAMESPACES, core_v1.Namespace(metadata=meta))
    secret = core_v1.Secret(
        metadata=meta_v1.ObjectMeta(name="db", namespace="shop"), string_data={"p": "hidden"}
    )
    await world.client.create(core.SECRETS, secret)
    await world.pod("theirs", node="n2")
    return world


async def said(link, *reports):
    """Report, and wait until the hub has dealt with all of it."""
    for report in reports:
        report()
    await until(lambda: link.unconfirmed == 0, "the hub is done with it")


@pytest.mark.parametrize(
    "spec",
    [
        {"image_pull_secrets": (core_v1.LocalObjectReference(name="db"),)},
        {"containers": (msgspec.structs.replace(CONTAINER, env=(WANTED,)),)},
        {
            "containers": (
                msgspec.structs.replace(
                    CONTAINER,
                    env_from=(core_v1.EnvFromSource(secret_ref=core_v1.SecretEnvSource(name="db")),),
                ),
            )
        },
        {"init_containers": (msgspec.structs.replace(CONTAINER, name="i", env=(WANTED,)),)},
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
async def test_a_mirror_pod_brings_nothing_of_a_namespace(shop, spec):
    pod = core_v1.Pod(
        metadata=meta_v1.ObjectMeta(
            name="m-n1", namespace="shop", annotations={"kubernetes.io/config.hash": "x"}
        ),
        spec=core_v1.PodSpec(**{"containers": (CONTAINER,), **spec}),
    )
    async with shop.hub_running(), shop.node_running() as link:
        await said(link, lambda: link.reporter.node_status(node_object()))
        await said(link, lambda: link.reporter.mirror_pod(pod))
        with pytest.raises(NotFound):
            await shop.client.get(core.PODS, Key("shop", "m-n1"))
        assert not list(link.cache.secrets)


async def test_events_are_of_the_node_and_its_own_pods(shop, monkeypatch):
    monkeypatch.setattr("edgekube.hub.uplink.event_reports.ATTEMPT_SECONDS", 0.01)
    own = await shop.pod("own")
    about = {
        "v1/pods": [Key("default", "theirs"), Key("shop", "none"), Key("default", "own")],
        "v1/secrets": [Key("shop", "db")],
        "v1/nodes": [Key("", "n2"), Key("", "n1")],
    }
    async with shop.hub_running(), shop.node_running() as link:
        events = [
            NodeEvent(path, key, own.metadata.uid, "Warning", "Phishing", f"{path} {key}")
            for path, keys in about.items()
            for key in keys
        ]
        await said(link, *(lambda event=event: link.reporter.event(event) for event in events))
        found = [
            event.involved_object.name
            for namespace in ("default", "shop")
            for event in (await shop.client.list(core.EVENTS, namespace=namespace)).items
            if event.reason == "Phishing"
        ]
        assert sorted(found) == ["n1", "own"]


async def test_usage_of_other_nodes_pods_is_not_taken(shop, summaries):
    """An autoscaler would follow it."""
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
            return [pod["metadata"]["name"] for pod in await listed(shop, POD_METRICS)]

        await until(names, "the node's own are there")
        assert await names() == ["own"]
        (node,) = await listed(shop, NODE_METRICS)
        assert (node["metadata"]["name"], node["metadata"]["labels"]) == (
            "n1",
            {"kubernetes.io/hostname": "n1"},
        )


@pytest.mark.parametrize("lie", [{"time": "never"}, {"usageNanoCores": "many"}])
def test_usage_that_no_client_could_read_is_not_shown(lie):
    usage = {
        "cpu": {"time": "2026-01-01T00:00:00Z", "usageNanoCores": 1, **lie},
        "memory": {"workingSetBytes": 1},
    }
    assert not list(metrics_of(NODE_METRICS, msgspec.json.encode({"node": usage}), entries=[None]))


async def listed(world, resource):
    return (await world.client.list(resource)).items


@pytest.mark.parametrize(
    "label",
    [
        "node-restriction.kubernetes.io/vault",
        "node-role.kubernetes.io/control-plane",
        "kubernetes.io/hostname",
    ],
)
async def test_labels_that_administrators_place_pods_by_are_not_the_nodes(shop, label):
    async with shop.hub_running(), shop.node_running() as link:
        await said(link, lambda: link.reporter.node_status(node_object()))
        lie = node_object(**{label: "n2"})
        status = msgspec.structs.replace(lie.status, capacity={"cpu": "8"})
        await said(link, lambda: link.reporter.node_status(msgspec.structs.replace(lie, status=status)))
        node = await node_of(shop)
        assert node.metadata.labels == {"kubernetes.io/hostname": "n1"}
        assert node.status.capacity == {"cpu": "8"}, "the rest of the report counts"


def heard_of(kind, body, senders):
    """Return the nodes whose messages reach the handler."""
    uplink = Uplink(NodeSessions("hub"), lambda _node: None)
    sender = SequenceSender("x")
    heard = []
    uplink.register(kind, type(body), lambda node, *_: heard.append(node))
    for node in senders:
        uplink.receive(Message(f"ek/c/n/{node}/up", sender.encode(kind, body)))
    return heard


@pytest.mark.parametrize(
    ("kind", "body", "sent"),
    [
        (MessageKind.POD_TERMINATED, PodTerminated("a", "x" * 4_000_000, "u"), 8),
        (MessageKind.RESYNC, Resync({}, b"", UsedServices(None)), 200),
    ],
    ids=["inflates", "asks for everything"],
)
async def test_small_messages_that_cost_much_use_up_the_nodes_own_budget(kind, body, sent, monkeypatch):
    monkeypatch.setattr("edgekube.hub.uplink.receiver.KIB_PER_SECOND", 1.0)
    heard = heard_of(kind, body, ["n1"] * sent + ["n2"])
    assert 0 < heard.count("n1") < sent
    assert heard[-1] == "n2"


async def test_a_report_of_countless_empty_objects_is_not_decoded():
    raw = b'{"spec":{"containers":[' + b"{}," * 100_000 + b"{}]}}"
    assert not heard_of(MessageKind.MIRROR_POD, MirrorPod(raw), ["n1"])


@pytest.mark.parametrize("removal", ["replaced", "deleted", "kept by a finalizer"])
async def test_its_tunnel_ends_with_its_removal(world, removal):
    relay = RelayProcess(0)
    key = Key("", "n1")
    async with world.hub_running() as hub, world.node_running() as thief, world.node_running("n2"):
        hub.serve_tunnels(relay)
        await until(lambda: world.settled("n1", "n2"))
        assert (await thief.requests.tunnel(TunnelRequest(bytes(32), ("n2",)))).secret in relay._keys
        if removal == "replaced":
            await world.client.patch(core.NODES, key, {"metadata": {"annotations": {KEY_ANNOTATION: "new"}}})
        else:
            await world.client.delete(
                core.NODES, key, propagation="Background" if removal == "deleted" else "Orphan"
            )
        await until(lambda: not relay._keys)
