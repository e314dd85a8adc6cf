"""Tests for how the hub writes nodes' reports to the API."""

import asyncio
import zlib
from contextlib import AsyncExitStack

import msgspec
import pytest

from edgekube.agent.state.reporter import NodeEvent
from edgekube.api.errors import NotFound
from edgekube.api.kinds import coordination_v1 as coordination
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.apiserver.authn.service_accounts import ServiceAccountTokenConfig
from edgekube.apiserver.server import ApiServerConfig
from edgekube.client.typed import Client
from edgekube.lib import pki
from edgekube.protocol.base import Disconnected, Message
from edgekube.protocol.sequence import SequenceSender, decode_body
from edgekube.protocol.topics import Topics
from edgekube.protocol.wire import (
    CERTIFICATE_REQUEST,
    TOKEN_REQUEST,
    VERSION,
    Envelope,
    EventReport,
    MessageKind,
    MirrorPod,
    NodeStatusReport,
    PodStatusReport,
    Request,
    StatsReport,
    Written,
)
from edgekube.server.hub.uplink.node_reports import disconnected_conditions, metadata_patch, node_status_patch
from tests.support.hub.objects import POD_A, RUNNING, node_object, node_of
from tests.support.waiting import until

TOPICS = Topics("c")


def ready_of(node):
    return next(((c.status, c.reason) for c in node.status.conditions if c.type == "Ready"), None)


async def is_ready(cluster, *expected):
    node = await node_of(cluster)
    return node is not None and ready_of(node) == expected


async def test_server_writes_a_pod_status_from_a_node_once_and_acknowledges_it(cluster, api_transport):
    pod = await cluster.pod("a")
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(lambda: len(link.cache.pods))
        api_transport.writes.clear()
        link.reporter.pod_status(POD_A, pod.metadata.uid, RUNNING)
        await until(lambda: link.unconfirmed == 0)
        assert (await cluster.get("a")).status.pod_ip == "10.0.0.1"
        link.reporter.pod_status(POD_A, pod.metadata.uid, RUNNING)
        assert link.unconfirmed == 0
        assert [w for w in api_transport.writes if w[1] == "pods"] == [("patch", "pods", "a", "status")]


async def test_latest_pod_status_reported_while_offline_is_delivered_after_reconnect(cluster):
    pod = await cluster.pod("a")
    async with cluster.node_running() as link:
        async with cluster.hub_running():
            await until(lambda: len(link.cache.pods))
        cluster.messages.clear()
        cluster.broker.stop()
        for number in range(50):
            link.reporter.pod_status(
                POD_A, pod.metadata.uid, msgspec.structs.replace(RUNNING, pod_ip=f"10.0.0.{number}")
            )
        cluster.broker.start()
        async with cluster.hub_running("hub-2"):
            await until(lambda: link.unconfirmed == 0)
        assert (await cluster.get("a")).status.pod_ip == "10.0.0.49"
        assert cluster.kinds(TOPICS.from_node("n1")).count(MessageKind.POD_STATUS) <= 3


async def test_node_resends_its_pod_status_if_the_server_restarted_while_the_node_was_offline(cluster):
    pod = await cluster.pod("a")
    key = Key("default", "a")

    async def is_running():
        return (await cluster.get("a")).status.phase == "Running"

    async with cluster.node_running() as link:
        async with cluster.hub_running():
            await until(link.cache.pods.synced.is_set)
            link.reporter.pod_status(key, pod.metadata.uid, core_v1.PodStatus(phase="Running"))
            await until(lambda: not link.unconfirmed)
        cluster.broker.refused_clients.add("n1")
        cluster.broker.disconnect("n1")
        await cluster.client.patch(core.PODS, key, {"status": {"phase": "Pending"}}, subresource="status")
        cluster.messages.clear()
        async with cluster.hub_running("hub-2"):
            await until(lambda: MessageKind.HELLO in cluster.kinds(TOPICS.broadcast))
            cluster.broker.refused_clients.clear()
            await until(is_running)


async def test_node_cannot_update_or_delete_pod_of_another_node(cluster):
    pod = await cluster.pod("a", node="n2")
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(link.cache.pods.synced.is_set)
        link.reporter.pod_status(POD_A, pod.metadata.uid, RUNNING)
        link.reporter.pod_gone(POD_A, pod.metadata.uid)
        await until(lambda: link.unconfirmed == 0)
        assert (await cluster.get("a")).status.phase == "Pending"


async def test_terminating_pod_is_deleted_when_node_reports_it_gone(cluster):
    pod = await cluster.pod("a")
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(lambda: len(link.cache.pods))
        await cluster.client.delete(core.PODS, POD_A)
        await until(lambda: link.cache.pods.get(POD_A).metadata.deletion_timestamp)
        assert await cluster.get("a")
        link.reporter.pod_gone(POD_A, pod.metadata.uid)
        await until(lambda: not len(link.cache.pods))
        with pytest.raises(NotFound):
            await cluster.get("a")


async def test_status_reported_for_an_old_pod_uid_does_not_affect_a_new_pod_with_the_same_name(cluster):
    old = await cluster.pod("a")
    await cluster.client.delete(core.PODS, POD_A, grace=0)
    await cluster.pod("a")
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(lambda: len(link.cache.pods))
        link.reporter.pod_status(POD_A, old.metadata.uid, RUNNING)
        link.reporter.pod_gone(POD_A, old.metadata.uid)
        await until(lambda: link.unconfirmed == 0)
        assert (await cluster.get("a")).status.phase == "Pending"


async def test_node_status_update_replaces_labels_set_by_the_agent_and_keeps_labels_set_by_users(cluster):
    async with cluster.hub_running(), cluster.node_running() as link:
        link.reporter.node_status(node_object(**{"edgekube.io/gpu": "v3d"}))
        await until(lambda: is_ready(cluster, "True", "KubeletReady"))
        await cluster.client.patch(core.NODES, Key("", "n1"), {"metadata": {"labels": {"mine": "1"}}})
        await until(lambda: link.unconfirmed == 0)
        link.reporter.node_status(node_object(**{"edgekube.io/camera": "true"}))
        await until(lambda: link.unconfirmed == 0)
        labels = (await node_of(cluster)).metadata.labels
        assert labels == {"kubernetes.io/hostname": "n1", "edgekube.io/camera": "true", "mine": "1"}
        await until(lambda: link.cache.nodes.get(Key("", "n1")))


async def test_node_ready_condition_follows_disconnect_reconnect_and_shutdown(cluster):
    async with cluster.hub_running():
        async with cluster.node_running() as link:
            link.reporter.node_status(node_object())
            await until(lambda: is_ready(cluster, "True", "KubeletReady"))
            cluster.broker.refused_clients.add("n1")
            cluster.broker.disconnect("n1")
            await until(lambda: is_ready(cluster, "Unknown", "NodeStatusUnknown"))
            assert not cluster.hub.presence.is_connected("n1")
            cluster.broker.refused_clients.clear()
            await until(lambda: is_ready(cluster, "True", "KubeletReady"))
        await until(lambda: is_ready(cluster, "False", "KubeletStopped"))


async def test_connected_node_whose_ready_condition_is_unknown_becomes_ready_again(cluster):
    async with cluster.hub_running(), cluster.node_running() as link:
        await send_report(link, lambda: link.reporter.node_status(node_object()))
        lost = {"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown"}
        await cluster.client.patch(
            core.NODES, Key("", "n1"), {"status": {"conditions": [lost]}}, subresource="status"
        )
        await until(lambda: is_ready(cluster, "True", "KubeletReady"))


async def test_brief_disconnect_of_an_agent_causes_no_write_to_its_node_object(cluster, api_transport):
    async with cluster.hub_running(), cluster.node_running() as link:
        link.reporter.node_status(node_object())
        await until(lambda: is_ready(cluster, "True", "KubeletReady"))
        await until(lambda: link.unconfirmed == 0)
        api_transport.writes.clear()
        cluster.broker.disconnect("n1")
        await asyncio.sleep(1.3)
        assert [w for w in api_transport.writes if w[1] == "nodes"] == []


async def test_node_lease_is_renewed_only_while_node_is_connected(cluster, monkeypatch):
    monkeypatch.setattr("edgekube.server.hub.lifecycle.supervisor.CHECK_INTERVAL_SECONDS", 0.02)

    async def renewed():
        try:
            return (
                await cluster.client.get(coordination.LEASES, Key("kube-node-lease", "n1"))
            ).spec.renew_time
        except NotFound:
            return ""

    async with cluster.hub_running():
        async with cluster.node_running() as link:
            link.reporter.node_status(node_object())
            first = await until(renewed)

            async def moved():
                return await renewed() > first

            await until(moved)
        await until(lambda: not cluster.hub.presence.is_connected("n1"))
        last = await renewed()
        await asyncio.sleep(0.2)
        assert await renewed() == last


async def test_node_leases_are_renewed_concurrently(cluster, monkeypatch):
    """With 1,000 nodes and a busy store, sequential renewal would outlast the Lease duration."""
    monkeypatch.setattr("edgekube.server.hub.lifecycle.supervisor.CHECK_INTERVAL_SECONDS", 0.02)
    names = {"n1", "n2", "n3"}
    waiting = set()
    together = asyncio.Event()

    class Slow:
        """An API transport that blocks each Lease renewal until all renewals have started."""

        def __init__(self, name, transport):
            self.name = name
            self.transport = transport
            self.watch = transport.watch

        async def do(self, call):
            if call.resource is coordination.LEASES and call.verb == "patch" and ready.is_set():
                waiting.add(self.name)
                if waiting == names:
                    together.set()
                await together.wait()
            return await self.transport.do(call)

    ready = asyncio.Event()
    clients = cluster.clients
    cluster.clients = lambda name: Client(Slow(name, clients(name).transport))
    async with cluster.hub_running(), AsyncExitStack() as stack:
        for name in names:
            await stack.enter_async_context(cluster.node_running(name))

        async def known():
            return len((await cluster.client.list(coordination.LEASES)).items) == len(names)

        await until(known)
        ready.set()
        await until(together.is_set)


async def test_server_creates_an_event_with_count_and_source_when_a_node_reports_a_pod_event(cluster):
    async with cluster.hub_running(), cluster.node_running() as link:
        pod = await cluster.pod("a")
        event = NodeEvent(
            "v1/pods", POD_A, pod.metadata.uid, "Warning", "BackOff", "restarting", "spec.containers{x}"
        )
        link.reporter.event(event)
        await until(lambda: link.unconfirmed == 0)
        found = await cluster.client.list(core.EVENTS, namespace="default")
        (created,) = (e for e in found.items if e.reason == "BackOff")
        assert (created.count, created.involved_object.kind, created.source.host) == (1, "Pod", "n1")


async def test_events_within_one_second_are_listed_in_order(cluster):
    async with cluster.hub_running(), cluster.node_running() as link:
        pod = await cluster.pod("a")
        reasons = ["Pulling", "Pulled", "Created", "Started", "Killing"]
        for reason in reasons:
            link.reporter.event(NodeEvent("v1/pods", POD_A, pod.metadata.uid, "Normal", reason, "x"))
        await until(lambda: link.unconfirmed == 0)
        found = await cluster.client.list(core.EVENTS, namespace="default")
        assert [event.reason for event in found.items if event.reason in reasons] == reasons


async def test_server_keeps_node_stats_in_memory(cluster):
    async with cluster.hub_running() as hub, cluster.node_running() as link:
        link.reporter.stats(b"{}")
        await until(lambda: hub.summaries.by_node.get("n1") == b"{}")


async def test_server_recovers_full_node_stats_after_missing_an_incremental_update(cluster):
    async with cluster.hub_running() as hub, cluster.node_running() as link:
        for summary, is_lost in ((b'{"a":1}', False), (b'{"a":2}', True), (b'{"a":3}', False)):
            link.reporter.stats(summary)
            await until(lambda summary=summary: hub.summaries.by_node.get("n1") == summary)
            if is_lost:
                hub.summaries.by_node["n1"] = b'{"a":1}'


@pytest.fixture
def api_config():
    """Return a configuration with which the API server issues ServiceAccount tokens."""
    tokens = ServiceAccountTokenConfig(key=pki.new_key(), issuer="test", audiences=("api",))
    return ApiServerConfig(account_tokens=tokens)


async def test_node_cannot_get_service_account_token_for_pod_of_another_node(cluster):
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(link.cache.pods.synced.is_set)
        own = await cluster.pod("own")
        await until(lambda: link.cache.pods.get(Key("default", "own")) is not None)
        token, _ = await link.reporter.service_account_token(Key("default", "default"), "", 3600, own)
        assert token
        foreign = await cluster.pod("a", node="n2")
        with pytest.raises(Disconnected, match="can only request tokens for pods running on the node"):
            await link.reporter.service_account_token(Key("default", "default"), "", 3600, foreign)


async def test_node_certificate_is_issued_in_the_requesting_nodes_name_at_a_limited_rate(cluster):
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(link.cache.pods.synced.is_set)
        assert await link.requests.certificate(b"a key") == b"n1 has a key"
        with pytest.raises(Disconnected, match="empty"):
            await link.requests.certificate(b"")
        for _ in range(8):
            await link.requests.certificate(b"a key")
        with pytest.raises(Disconnected, match="too often"):
            await link.requests.certificate(b"a key")


async def test_deleted_node_is_not_recreated_by_a_status_update_from_its_agent(cluster):
    """Otherwise the next report would undo `kubectl delete node`."""
    async with cluster.hub_running() as hub, cluster.node_running() as link:
        await send_report(link, lambda: link.reporter.node_status(node_object()))
        await cluster.client.delete(core.NODES, Key("", "n1"))
        await until(lambda: not hub.presence.is_connected("n1"))
        cluster.messages.clear()
        await send_report(link, lambda: link.reporter.node_status(node_object(a="b")))
        assert await node_of(cluster) is None
        with pytest.raises(Disconnected, match="there is no node n1"):
            await link.requests.certificate(b"a key")
        link.transport.reconnect()
        await cluster.config_map("later")
        await until(lambda: MessageKind.RESYNC in cluster.kinds(TOPICS.from_node("n1")))
        assert not cluster.objects(TOPICS.to_node("n1"))


async def send_report(link, report):
    """Send a report, and wait until the hub has processed it."""
    report()
    await until(lambda: link.unconfirmed == 0, "the hub has confirmed the report")


async def test_server_and_node_count_and_drop_malformed_messages(cluster):
    async with cluster.hub_running() as hub, cluster.node_running() as link:
        await until(link.cache.pods.synced.is_set)
        for payload in (b"", b"\xc1", b"\x95\x01\xa1x\x01\xfb\xc4\x01\xc1"):
            await link.transport.publish(Message(TOPICS.from_node("n1"), payload))
            await link.transport.publish(Message(TOPICS.to_node("n1"), payload))
        await until(lambda: hub.uplink.malformed == 3)
        await until(lambda: link.dispatcher.malformed == 3)
        await cluster.pod("a")
        await until(lambda: len(link.cache.pods) == 1)


async def test_hub_keeps_a_limited_number_of_confirmations_for_a_node_that_stays_disconnected(cluster):
    await cluster.client.create(core.NODES, node_object())
    sender = SequenceSender("flood")
    report = msgspec.msgpack.encode(NodeStatusReport(b"{}"))

    def send(hub, *kinds):
        for kind in kinds:
            payload = msgspec.msgpack.encode(sender.wrap(kind, report))
            hub.uplink.receive(Message(TOPICS.from_node("n1"), payload))

    def confirmed():
        sent = (each for topic, _, each in cluster.messages if topic == TOPICS.to_node("n1"))
        written = (decode_body(each, Written) for each in sent if each.kind == MessageKind.WRITTEN)
        return {seq for each in written for seq in each.seqs}

    async with cluster.hub_running() as hub:
        # The hub does not write the reports of a disconnected node, so their confirmations stay pending.
        send(hub, *[MessageKind.NODE_STATUS] * 2000, MessageKind.DISCONNECT)
        await asyncio.sleep(0.1)
        assert not confirmed()
        send(hub, MessageKind.NODE_STATUS)
        await until(confirmed)
        assert len(confirmed()) < 1000
        # An agent repeats an unconfirmed report, and the hub then confirms it.
        send(hub, MessageKind.NODE_STATUS)
        await until(lambda: sender.seq in confirmed())


DEEPLY_NESTED = b"\x91" * 3000 + b"\x01"
MALFORMED_JSON = (
    b"",
    b"nonsense",
    b"[" * 3000,
    b'{"status":' * 3000,
    b"[]",
    b"null",
    b'{"metadata":7}',
    b"\xff",
)


def malformed_messages():
    """Yield messages of every kind, with malformed bodies or valid encodings of invalid content."""
    for kind in MessageKind:
        yield kind, DEEPLY_NESTED
        yield kind, b"\x90"
        yield kind, b"\x94\xa1a\x01\x01" + DEEPLY_NESTED
    encode = msgspec.msgpack.encode
    for number, subject in enumerate((TOKEN_REQUEST, CERTIFICATE_REQUEST, "nonsense")):
        yield MessageKind.REQUEST, encode(Request(number, subject, DEEPLY_NESTED))
    for odd in MALFORMED_JSON:
        yield MessageKind.POD_STATUS, encode(PodStatusReport("default", "bad", "", odd))
        yield MessageKind.NODE_STATUS, encode(NodeStatusReport(odd))
        yield MessageKind.STATS, encode(StatsReport(odd))
        yield MessageKind.MIRROR_POD, encode(MirrorPod(odd))
    yield MessageKind.NODE_STATUS, encode(NodeStatusReport(b'{"status":{"conditions":[{}]}}'))
    yield (
        MessageKind.EVENT,
        encode(EventReport("/", "NO SUCH", "\0", "", "", "", "", "", -1, "", "", 1 << 60)),
    )


@pytest.mark.attack("stolen board", "sends malformed messages to the hub")
async def test_malformed_node_messages_do_not_affect_other_nodes_and_are_not_retried(
    cluster, caplog, monkeypatch
):
    monkeypatch.setattr("edgekube.server.hub.uplink.receiver.BURST_KIB", 1 << 30)
    async with (
        cluster.hub_running() as hub,
        cluster.node_running("bad") as bad,
        cluster.node_running() as link,
    ):
        await until(link.cache.pods.synced.is_set)
        messages = malformed_messages()
        for number, (kind, body) in enumerate(messages, 1):
            if kind is MessageKind.DISCONNECT:
                continue
            for form, sent in ((1, body), (-1, zlib.compress(body))):
                envelope = Envelope(VERSION, "x", 2 * number + (form < 0), form * kind, sent)
                await bad.transport.publish(
                    Message(TOPICS.from_node("bad"), msgspec.msgpack.encode(envelope))
                )
        pod = await cluster.pod("a")
        await until(lambda: len(link.cache.pods) == 1)
        link.reporter.pod_status(POD_A, pod.metadata.uid, RUNNING)
        await until(lambda: link.unconfirmed == 0)
        assert (await cluster.get("a")).status.phase == "Running"
        assert hub.uplink.malformed > 20
        # None of the malformed messages is queued for a retry.
        await until(lambda: not any(part.queue._working or len(part.queue) for part in hub.controllers))
        assert not {part.name: part.queue._timers for part in hub.controllers if part.queue._timers}
    assert "Traceback" not in caplog.text


def test_node_status_patch_updates_condition_transition_time_and_drops_unreported_capacity():
    current = {
        "conditions": [{"type": "Ready", "status": "Unknown", "lastTransitionTime": "2026-02-01T00:00:00Z"}]
    }
    report = {
        "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}]
    }
    patch = node_status_patch(current, report, "2026-03-01T00:00:00Z")
    assert patch["conditions"][0]["lastTransitionTime"] == "2026-03-01T00:00:00Z"
    removed = node_status_patch({"capacity": {"a": "1", "b": "1"}}, {"capacity": {"a": "1"}}, "")
    assert removed == {"capacity": {"a": "1", "b": None}}


async def test_extended_resource_added_to_node_capacity_becomes_allocatable(cluster):
    async with cluster.hub_running(), cluster.node_running() as link:
        reported = node_object()
        status = msgspec.structs.replace(reported.status, allocatable={"cpu": "3"})
        link.reporter.node_status(msgspec.structs.replace(reported, status=status))
        await until(lambda: link.unconfirmed == 0)

        async def has(amount):
            status = (await node_of(cluster)).status
            more = {} if amount is None else {"example.com/dongle": amount}
            return (status.capacity, status.allocatable) == ({"cpu": "4"} | more, {"cpu": "3"} | more)

        for amount in ("2", None):
            patch = {"status": {"capacity": {"example.com/dongle": amount}}}
            await cluster.client.patch(core.NODES, Key("", "n1"), patch, subresource="status")
            await until(lambda amount=amount: has(amount))


def test_disconnected_node_gets_unknown_ready_condition_and_keeps_custom_conditions():
    conditions = disconnected_conditions(
        [{"type": "Ready", "status": "True"}, {"type": "Other", "status": "True"}], ("Unknown", "R", "m"), "t"
    )
    assert [(c["type"], c["status"]) for c in conditions] == [("Ready", "Unknown"), ("Other", "True")]
    assert disconnected_conditions(conditions, ("Unknown", "R", "m"), "t2") is None


def test_unchanged_node_metadata_produces_empty_patch():
    report = node_object(a="b").metadata
    owned = {"edgekube.io/agent-labels": "a,kubernetes.io/hostname"}
    assert metadata_patch(msgspec.structs.replace(report, annotations=owned), report) == {}


@pytest.mark.parametrize(("count", "shown"), [(1, 1), (300, 0)])
async def test_server_adds_volume_mounts_to_a_reported_pod_status_unless_they_are_too_large(
    cluster, count, shown
):
    mounts = [{"name": "v", "mountPath": f"/{number}" + "/x" * 2000} for number in range(count)]
    container = {"name": "main", "image": "localhost/x", "volumeMounts": mounts}
    pod = await cluster.pod("a", spec={"containers": [container], "volumes": [{"name": "v", "emptyDir": {}}]})
    main = core_v1.ContainerStatus(name="main", image="localhost/x", image_id="", ready=True, restart_count=0)
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(lambda: len(link.cache.pods))
        link.reporter.pod_status(POD_A, pod.metadata.uid, core_v1.PodStatus(container_statuses=(main,)))
        await until(lambda: link.unconfirmed == 0)
    (written,) = (await cluster.get("a")).status.container_statuses
    assert [each.name for each in written.volume_mounts].count("v") == shown
