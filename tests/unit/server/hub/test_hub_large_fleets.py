"""Tests that the hub stays cheap with many nodes."""

from collections import Counter

from edgekube.agent.state.reporter import NodeEvent
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.coordination_v1 import LEASES
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.informer import Informers
from edgekube.lib.rate_limit import FloodGate, TokenBucket
from edgekube.protocol.wire import EventReport, MessageKind
from edgekube.server.hub.sessions.leases import NodeLeases
from edgekube.server.hub.uplink.event_reports import EventReportWriter, RoutineEventLimit
from tests.support.hub.objects import POD_A, RUNNING
from tests.support.hub.topics import TOPICS
from tests.support.waiting import until


async def test_pod_status_and_event_that_a_node_reports_together_are_sent_in_one_message(cluster):
    uid = (await cluster.pod("a")).metadata.uid
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(lambda: cluster.settled("n1"))
        cluster.messages.clear()
        link.reporter.pod_status(POD_A, uid, RUNNING)
        link.reporter.event(NodeEvent("v1/pods", POD_A, uid, "Normal", "Started", "Started container main"))
        await until(lambda: not link.unconfirmed)
        assert set(cluster.kinds(TOPICS.from_node("n1"))) - {MessageKind.RESYNC, MessageKind.ACK} == {
            MessageKind.BUNDLE
        }
        assert (await cluster.get("a")).status.phase == "Running"
        assert len((await cluster.client.list(core.EVENTS)).items) == 1


async def test_server_renews_node_leases_in_batches_and_makes_each_lease_outlast_the_longer_interval(
    cluster, monkeypatch
):
    monkeypatch.setattr("edgekube.server.hub.sessions.leases.RENEWED_PER_ROUND", 2)
    informers = Informers(cluster.client)
    names = [f"n{number}" for number in range(6)]
    calls = Counter()
    for name in names:
        informers.of(core.NODES).set(core_v1.Node(metadata=meta_v1.ObjectMeta(name=name, uid=name)))
    leases = NodeLeases(lambda name: calls.update([name]) or cluster.client, informers)
    for _ in range(3):
        await leases.renew_some(names)
    assert calls == dict.fromkeys(names, 2)  # One patch and one create for each node.
    assert [each.spec.lease_duration_seconds for each in (await cluster.client.list(LEASES)).items] == [
        120
    ] * 6


async def test_node_lease_renewal_on_reconnect_is_rate_limited_unless_the_ready_condition_is_unknown(
    cluster, monkeypatch
):
    monkeypatch.setattr("edgekube.server.hub.sessions.leases.TokenBucket", lambda *_: TokenBucket(1e-6, 1))
    informers = Informers(cluster.client)
    leases = NodeLeases(lambda _name: cluster.client, informers)
    informers.of(core.NODES).synced.set()
    for name, ready in {"first": "True", "second": "True", "lost": "Unknown"}.items():
        status = core_v1.NodeStatus(conditions=(core_v1.NodeCondition(type="Ready", status=ready),))
        informers.of(core.NODES).set(
            core_v1.Node(metadata=meta_v1.ObjectMeta(name=name, uid=name), status=status)
        )
        await leases.renew_on_arrival(name)
    assert {each.metadata.name for each in (await cluster.client.list(LEASES)).items} == {"first", "lost"}


def test_nodes_that_flood_events_do_not_block_events_of_other_nodes():
    limit = RoutineEventLimit()
    flood = 0
    for second in range(200):
        flood += sum(limit.take(f"stolen{tick % 8}", second + tick / 80) for tick in range(80))
        assert limit.take(f"n{second % 5}", second + 1)
    assert flood < 3000


def test_server_flood_protection_drops_all_messages_until_the_message_rate_falls():
    gate = FloodGate(10, 5)
    assert sum(gate.take(tick / 100) for tick in range(1000)) == 5
    assert all(gate.take(11 + tick / 5) for tick in range(100))


async def test_event_flood_drops_normal_events_but_keeps_warnings():
    dropped = []
    writer = EventReportWriter(None, lambda _node, seqs: dropped.extend(seqs))
    for seq in range(8000):
        kind = ("Warning", "Failed") if seq % 2 else ("Normal", "Started")
        writer.enqueue(
            f"n{seq % 99}", seq, EventReport("v1/pods", "a", f"p{seq}", "u", "", *kind, "", 1, "", "")
        )
    assert {seq % 2 for seq in dropped} == {0}
