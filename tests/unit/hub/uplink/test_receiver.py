"""What nodes say, as it arrives in the API."""

import asyncio
import zlib
from contextlib import AsyncExitStack

import msgspec
import pytest

from edgekube.api.errors import NotFound
from edgekube.api.kinds import coordination_v1 as coordination
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.client.typed import Client
from edgekube.hub.uplink.node_reports import disconnected_conditions, metadata_patch, node_status_patch
from edgekube.node_state.reporter import NodeEvent
from edgekube.transport.base import Disconnected, Message
from edgekube.transport.topics import Topics
from edgekube.transport.wire import (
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
)
from tests.support.hub.objects import POD_A, RUNNING, node_object, node_of
from tests.support.waiting import until

TOPICS = Topics("c")


def ready_of(node):
    return next(((c.status, c.reason) for c in node.status.conditions if c.type == "Ready"), None)


async def is_ready(world, *expected):
    node = await node_of(world)
    return node is not None and ready_of(node) == expected


async def test_status_is_written_once_and_confirmed(world, api_carrier):
    pod = await world.pod("a")
    async with world.hub_running(), world.node_running() as link:
        await until(lambda: len(link.cache.pods))
        api_carrier.writes.clear()
        link.reporter.pod_status(POD_A, pod.metadata.uid, RUNNING)
        await until(lambda: link.unconfirmed == 0)
        assert (await world.get("a")).status.pod_ip == "10.0.0.1"
        link.reporter.pod_status(POD_A, pod.metadata.uid, RUNNING)
        assert link.unconfirmed == 0
        assert [w for w in api_carrier.writes if w[1] == "pods"] == [("patch", "pods", "a", "status")]


async def test_status_said_while_the_master_is_away_arrives_later_and_only_the_newest(world):
    pod = await world.pod("a")
    async with world.node_running() as link:
        async with world.hub_running():
            await until(lambda: len(link.cache.pods))
        world.said.clear()
        world.broker.stop()
        for number in range(50):
            link.reporter.pod_status(
                POD_A, pod.metadata.uid, msgspec.structs.replace(RUNNING, pod_ip=f"10.0.0.{number}")
            )
        world.broker.start()
        async with world.hub_running("hub-2"):
            await until(lambda: link.unconfirmed == 0)
        assert (await world.get("a")).status.pod_ip == "10.0.0.49"
        assert world.kinds(TOPICS.from_node("n1")).count(MessageKind.POD_STATUS) <= 3


async def test_a_status_that_the_server_lost_is_told_again_by_a_node_that_missed_its_start(world):
    pod = await world.pod("a")
    key = Key("default", "a")

    async def is_running():
        return (await world.get("a")).status.phase == "Running"

    async with world.node_running() as link:
        async with world.hub_running():
            await until(link.cache.pods.synced.is_set)
            link.reporter.pod_status(key, pod.metadata.uid, core_v1.PodStatus(phase="Running"))
            await until(lambda: not link.unconfirmed)
        world.broker.refused_clients.add("n1")
        world.broker.disconnect("n1")
        await world.client.patch(core.PODS, key, {"status": {"phase": "Pending"}}, subresource="status")
        world.said.clear()
        async with world.hub_running("hub-2"):
            await until(lambda: MessageKind.HELLO in world.kinds(TOPICS.broadcast))
            world.broker.refused_clients.clear()
            await until(is_running)


async def test_a_node_cannot_write_another_nodes_pod(world):
    pod = await world.pod("a", node="n2")
    async with world.hub_running(), world.node_running() as link:
        await until(link.cache.pods.synced.is_set)
        link.reporter.pod_status(POD_A, pod.metadata.uid, RUNNING)
        link.reporter.pod_gone(POD_A, pod.metadata.uid)
        await until(lambda: link.unconfirmed == 0)
        assert (await world.get("a")).status.phase == "Pending"


async def test_an_ended_pod_is_deleted(world):
    pod = await world.pod("a")
    async with world.hub_running(), world.node_running() as link:
        await until(lambda: len(link.cache.pods))
        await world.client.delete(core.PODS, POD_A)
        await until(lambda: link.cache.pods.get(POD_A).metadata.deletion_timestamp)
        assert await world.get("a")
        link.reporter.pod_gone(POD_A, pod.metadata.uid)
        await until(lambda: not len(link.cache.pods))
        with pytest.raises(NotFound):
            await world.get("a")


async def test_a_namesake_of_a_former_pod_is_left_alone(world):
    old = await world.pod("a")
    await world.client.delete(core.PODS, POD_A, grace=0)
    await world.pod("a")
    async with world.hub_running(), world.node_running() as link:
        await until(lambda: len(link.cache.pods))
        link.reporter.pod_status(POD_A, old.metadata.uid, RUNNING)
        link.reporter.pod_gone(POD_A, old.metadata.uid)
        await until(lambda: link.unconfirmed == 0)
        assert (await world.get("a")).status.phase == "Pending"


async def test_a_node_registers_updates_and_loses_labels(world):
    async with world.hub_running(), world.node_running() as link:
        link.reporter.node_status(node_object(**{"edgekube.io/gpu": "v3d"}))
        await until(lambda: is_ready(world, "True", "KubeletReady"))
        await world.client.patch(core.NODES, Key("", "n1"), {"metadata": {"labels": {"mine": "1"}}})
        await until(lambda: link.unconfirmed == 0)
        link.reporter.node_status(node_object(**{"edgekube.io/camera": "true"}))
        await until(lambda: link.unconfirmed == 0)
        labels = (await node_of(world)).metadata.labels
        assert labels == {"kubernetes.io/hostname": "n1", "edgekube.io/camera": "true", "mine": "1"}
        await until(lambda: link.cache.nodes.get(Key("", "n1")))


async def test_a_vanished_node_is_unknown_at_once_and_ready_when_it_is_back(world):
    async with world.hub_running():
        async with world.node_running() as link:
            link.reporter.node_status(node_object())
            await until(lambda: is_ready(world, "True", "KubeletReady"))
            world.broker.refused_clients.add("n1")
            world.broker.disconnect("n1")
            await until(lambda: is_ready(world, "Unknown", "NodeStatusUnknown"))
            assert not world.hub.presence.is_connected("n1")
            world.broker.refused_clients.clear()
            await until(lambda: is_ready(world, "True", "KubeletReady"))
        await until(lambda: is_ready(world, "False", "KubeletStopped"))


async def test_a_node_that_was_called_lost_and_is_there_is_ready_again_at_once(world):
    async with world.hub_running(), world.node_running() as link:
        await said(link, lambda: link.reporter.node_status(node_object()))
        lost = {"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown"}
        await world.client.patch(
            core.NODES, Key("", "n1"), {"status": {"conditions": [lost]}}, subresource="status"
        )
        await until(lambda: is_ready(world, "True", "KubeletReady"))


async def test_a_short_interruption_does_not_touch_the_node(world, api_carrier):
    async with world.hub_running(), world.node_running() as link:
        link.reporter.node_status(node_object())
        await until(lambda: is_ready(world, "True", "KubeletReady"))
        await until(lambda: link.unconfirmed == 0)
        api_carrier.writes.clear()
        world.broker.disconnect("n1")
        await asyncio.sleep(1.3)
        assert [w for w in api_carrier.writes if w[1] == "nodes"] == []


async def test_the_lease_is_renewed_while_the_node_is_there(world, monkeypatch):
    monkeypatch.setattr("edgekube.hub.lifecycle.supervisor.CHECK_INTERVAL_SECONDS", 0.02)

    async def renewed():
        try:
            return (await world.client.get(coordination.LEASES, Key("kube-node-lease", "n1"))).spec.renew_time
        except NotFound:
            return ""

    async with world.hub_running():
        async with world.node_running() as link:
            link.reporter.node_status(node_object())
            first = await until(renewed)

            async def moved():
                return await renewed() > first

            await until(moved)
        await until(lambda: not world.hub.presence.is_connected("n1"))
        last = await renewed()
        await asyncio.sleep(0.2)
        assert await renewed() == last


async def test_leases_are_not_renewed_one_after_the_other(world, monkeypatch):
    """With a thousand nodes and a busy store that takes longer than a Lease is good for."""
    monkeypatch.setattr("edgekube.hub.lifecycle.supervisor.CHECK_INTERVAL_SECONDS", 0.02)
    names = {"n1", "n2", "n3"}
    waiting = set()
    together = asyncio.Event()

    class Slow:
        """A way to the API on which no renewal ends before all have begun."""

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
    clients = world.clients
    world.clients = lambda name: Client(Slow(name, clients(name).transport))
    async with world.hub_running(), AsyncExitStack() as stack:
        for name in names:
            await stack.enter_async_context(world.node_running(name))

        async def known():
            return len((await world.client.list(coordination.LEASES)).items) == len(names)

        await until(known)
        ready.set()
        await until(together.is_set)


async def test_events_are_counted(world):
    async with world.hub_running(), world.node_running() as link:
        pod = await world.pod("a")
        event = NodeEvent(
            "v1/pods", POD_A, pod.metadata.uid, "Warning", "BackOff", "restarting", "spec.containers{x}"
        )
        link.reporter.event(event)
        await until(lambda: link.unconfirmed == 0)
        found = await world.client.list(core.EVENTS, namespace="default")
        (made,) = (e for e in found.items if e.reason == "BackOff")
        assert (made.count, made.involved_object.kind, made.source.host) == (1, "Pod", "n1")


async def test_events_of_one_second_are_listed_as_they_happened(world):
    async with world.hub_running(), world.node_running() as link:
        pod = await world.pod("a")
        reasons = ["Pulling", "Pulled", "Created", "Started", "Killing"]
        for reason in reasons:
            link.reporter.event(NodeEvent("v1/pods", POD_A, pod.metadata.uid, "Normal", reason, "x"))
        await until(lambda: link.unconfirmed == 0)
        found = await world.client.list(core.EVENTS, namespace="default")
        assert [event.reason for event in found.items if event.reason in reasons] == reasons


async def test_stats_are_kept_in_memory(world):
    async with world.hub_running() as hub, world.node_running() as link:
        link.reporter.stats(b"{}")
        await until(lambda: hub.summaries.by_node.get("n1") == b"{}")


async def test_stats_travel_as_differences_and_whole_to_a_hub_that_missed_some(world):
    async with world.hub_running() as hub, world.node_running() as link:
        for summary, is_lost in ((b'{"a":1}', False), (b'{"a":2}', True), (b'{"a":3}', False)):
            link.reporter.stats(summary)
            await until(lambda summary=summary: hub.summaries.by_node.get("n1") == summary)
            if is_lost:
                hub.summaries.by_node["n1"] = b'{"a":1}'


async def test_tokens_only_for_pods_of_the_node(world):
    async with world.hub_running(), world.node_running() as link:
        await until(link.cache.pods.synced.is_set)
        foreign = await world.pod("a", node="n2")
        with pytest.raises(Disconnected, match="forbidden"):
            await link.reporter.service_account_token(Key("default", "default"), "", 3600, foreign)


async def test_a_node_gets_a_new_certificate_in_its_own_name(world):
    async with world.hub_running(), world.node_running() as link:
        await until(link.cache.pods.synced.is_set)
        assert await link.requests.certificate(b"a key") == b"n1 has a key"
        with pytest.raises(Disconnected, match="empty"):
            await link.requests.certificate(b"")


async def test_a_report_makes_no_node_and_a_board_without_one_is_told_nothing(world):
    """`kubectl delete node` would be undone by the next report."""
    async with world.hub_running() as hub, world.node_running() as link:
        await said(link, lambda: link.reporter.node_status(node_object()))
        await world.client.delete(core.NODES, Key("", "n1"))
        await until(lambda: not hub.presence.is_connected("n1"))
        world.said.clear()
        await said(link, lambda: link.reporter.node_status(node_object(a="b")))
        assert await node_of(world) is None
        with pytest.raises(Disconnected, match="there is no node n1"):
            await link.requests.certificate(b"a key")
        link.transport.reconnect()
        await world.config_map("later")
        await until(lambda: MessageKind.RESYNC in world.kinds(TOPICS.from_node("n1")))
        assert not world.objects(TOPICS.to_node("n1"))


async def said(link, report):
    """Report, and wait until the hub has dealt with it."""
    report()
    await until(lambda: link.unconfirmed == 0, "the hub is done with it")


async def test_garbage_is_counted_and_dropped(world):
    async with world.hub_running() as hub, world.node_running() as link:
        await until(link.cache.pods.synced.is_set)
        for payload in (b"", b"\xc1", b"\x95\x01\xa1x\x01\xfb\xc4\x01\xc1"):
            await link.transport.publish(Message(TOPICS.from_node("n1"), payload))
            await link.transport.publish(Message(TOPICS.to_node("n1"), payload))
        await until(lambda: hub.uplink.malformed == 3)
        await until(lambda: link.dispatcher.malformed == 3)
        await world.pod("a")
        await until(lambda: len(link.cache.pods) == 1)


DEEP = b"\x91" * 3000 + b"\x01"
ODD_JSON = (b"", b"nonsense", b"[" * 3000, b'{"status":' * 3000, b"[]", b"null", b'{"metadata":7}', b"\xff")


def odd_messages():
    """Messages of every kind: bodies of any shape, and what is well-formed on the wire and nonsense within."""
    for kind in MessageKind:
        yield kind, DEEP
        yield kind, b"\x90"
        yield kind, b"\x94\xa1a\x01\x01" + DEEP
    encode = msgspec.msgpack.encode
    for number, subject in enumerate((TOKEN_REQUEST, CERTIFICATE_REQUEST, "nonsense")):
        yield MessageKind.REQUEST, encode(Request(number, subject, DEEP))
    for odd in ODD_JSON:
        yield MessageKind.POD_STATUS, encode(PodStatusReport("default", "bad", "", odd))
        yield MessageKind.NODE_STATUS, encode(NodeStatusReport(odd))
        yield MessageKind.STATS, encode(StatsReport(odd))
        yield MessageKind.MIRROR_POD, encode(MirrorPod(odd))
    yield MessageKind.NODE_STATUS, encode(NodeStatusReport(b'{"status":{"conditions":[{}]}}'))
    yield (
        MessageKind.EVENT,
        encode(EventReport("/", "NO SUCH", "\0", "", "", "", "", "", -1, "", "", 1 << 60)),
    )


@pytest.mark.attack("stolen board", "sends malformed messages")
async def test_whatever_a_bad_board_says_others_go_on_and_nothing_is_tried_for_ever(
    world, caplog, monkeypatch
):
    monkeypatch.setattr("edgekube.hub.uplink.receiver.BURST_KIB", 1 << 30)
    async with world.hub_running() as hub, world.node_running("bad") as bad, world.node_running() as link:
        await until(link.cache.pods.synced.is_set)
        spoken = odd_messages()
        for number, (kind, body) in enumerate(spoken, 1):
            if kind is MessageKind.DISCONNECT:
                continue
            for form, sent in ((1, body), (-1, zlib.compress(body))):
                envelope = Envelope(VERSION, "x", 2 * number + (form < 0), form * kind, sent)
                await bad.transport.publish(
                    Message(TOPICS.from_node("bad"), msgspec.msgpack.encode(envelope))
                )
        pod = await world.pod("a")
        await until(lambda: len(link.cache.pods) == 1)
        link.reporter.pod_status(POD_A, pod.metadata.uid, RUNNING)
        await until(lambda: link.unconfirmed == 0)
        assert (await world.get("a")).status.phase == "Running"
        assert hub.uplink.malformed > 20
        # Nothing of it waits for another try.
        await until(lambda: not any(part.queue._working or len(part.queue) for part in hub.controllers))
        assert not {part.name: part.queue._timers for part in hub.controllers if part.queue._timers}
    assert "Traceback" not in caplog.text


def test_a_node_that_was_unknown_turns_ready_now():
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


async def test_resources_that_others_give_a_node_can_be_had_by_pods(world):
    async with world.hub_running(), world.node_running() as link:
        told = node_object()
        status = msgspec.structs.replace(told.status, allocatable={"cpu": "3"})
        link.reporter.node_status(msgspec.structs.replace(told, status=status))
        await until(lambda: link.unconfirmed == 0)

        async def has(amount):
            status = (await node_of(world)).status
            more = {} if amount is None else {"example.com/dongle": amount}
            return (status.capacity, status.allocatable) == ({"cpu": "4"} | more, {"cpu": "3"} | more)

        for amount in ("2", None):
            patch = {"status": {"capacity": {"example.com/dongle": amount}}}
            await world.client.patch(core.NODES, Key("", "n1"), patch, subresource="status")
            await until(lambda amount=amount: has(amount))


def test_conditions_of_a_node_that_is_away():
    told = disconnected_conditions(
        [{"type": "Ready", "status": "True"}, {"type": "Other", "status": "True"}], ("Unknown", "R", "m"), "t"
    )
    assert [(c["type"], c["status"]) for c in told] == [("Ready", "Unknown"), ("Other", "True")]
    assert disconnected_conditions(told, ("Unknown", "R", "m"), "t2") is None


def test_unchanged_metadata_is_no_patch():
    report = node_object(a="b").metadata
    owned = {"edgekube.io/agent-labels": "a,kubernetes.io/hostname"}
    assert metadata_patch(msgspec.structs.replace(report, annotations=owned), report) == {}


@pytest.mark.parametrize(("count", "shown"), [(1, 1), (300, 0)])
async def test_a_status_has_the_mounts_of_the_spec_unless_it_would_be_too_large(world, count, shown):
    mounts = [{"name": "v", "mountPath": f"/{number}" + "/x" * 2000} for number in range(count)]
    container = {"name": "main", "image": "localhost/x", "volumeMounts": mounts}
    pod = await world.pod("a", spec={"containers": [container], "volumes": [{"name": "v", "emptyDir": {}}]})
    main = core_v1.ContainerStatus(name="main", image="localhost/x", image_id="", ready=True, restart_count=0)
    async with world.hub_running(), world.node_running() as link:
        await until(lambda: len(link.cache.pods))
        link.reporter.pod_status(POD_A, pod.metadata.uid, core_v1.PodStatus(container_statuses=(main,)))
        await until(lambda: link.unconfirmed == 0)
    (written,) = (await world.get("a")).status.container_statuses
    assert [each.name for each in written.volume_mounts].count("v") == shown
