"""Tests how offline nodes are handled, with the real API server and a fake clock."""

import asyncio
import re
import time

import pytest

from edgekube.api.errors import RequestEntityTooLarge
from edgekube.api.helpers.taints import NO_EXECUTE, NO_SCHEDULE, NOT_READY, OUT_OF_SERVICE, UNREACHABLE
from edgekube.api.kinds import coordination_v1 as coordination
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import coordination_v1, core_v1, meta_v1
from edgekube.apiserver.registry.registry import OBJECT_BYTES
from edgekube.client.control.events import EventBroadcaster
from edgekube.client.control.informer import Informers
from edgekube.lib.clock import format_micro_time
from edgekube.server.controllers import pod_gc
from edgekube.server.controllers.context import ControllerContext, ControllerOptions
from edgekube.server.controllers.nodes.lifecycle import ALL, NodeLifecycleReconciler, build
from edgekube.server.controllers.nodes.taint_eviction import TaintEvictionReconciler
from edgekube.server.controllers.pod_gc import PodGcReconciler
from tests.support import waiting


class LifecycleHarness:
    """Runs the node lifecycle and taint eviction reconcilers on demand, with a fake clock."""

    def __init__(self, client, transport):
        self.now = time.time()
        self.tick = 1000.0
        self.client = client
        self.transport = transport
        self.connected = set()
        informers = Informers(client)
        self.context = ControllerContext(
            client,
            informers,
            ControllerOptions(
                clock=lambda: self.now,
                tick=lambda: self.tick,
                is_connected=lambda node: node in self.connected,
            ),
            EventBroadcaster(client, lambda: self.now),
        )
        self.lifecycle = NodeLifecycleReconciler(self.context)
        self.eviction = TaintEvictionReconciler(self.context)
        self.informers = informers

    async def node(self, name):
        meta = meta_v1.ObjectMeta(name=name)
        created = await self.client.create(core.NODES, core_v1.Node(metadata=meta))
        await self.report_ready(created)
        meta = meta_v1.ObjectMeta(name=name, namespace="kube-node-lease")
        await self.client.create(coordination.LEASES, coordination_v1.Lease(metadata=meta))

    async def report_ready(self, node):
        status = {"conditions": [{"type": "Ready", "status": "True", "reason": "KubeletReady"}]}
        await self.client.patch(
            core.NODES, Key("", node.metadata.name), {"status": status}, subresource="status"
        )

    async def renew(self, name):
        key = Key("kube-node-lease", name)
        await self.client.patch(
            coordination.LEASES, key, {"spec": {"renewTime": format_micro_time(self.now)}}
        )

    async def advance(self, seconds):
        """Advance both clocks, and reconcile once per simulated second."""
        for _ in range(seconds):
            self.now = self.now + 1
            self.tick = self.tick + 1
            await self.lifecycle.reconcile(ALL)

    async def refresh_and_reconcile(self):
        # Fill the caches by listing from the API server.
        for informer in self.informers:
            await informer._list()
        return await self.lifecycle.reconcile(ALL)

    async def taints(self, name):
        node = await self.client.get(core.NODES, Key("", name))
        return {(taint.key, taint.effect) for taint in node.spec.taints}


@pytest.fixture
async def harness(api_client, api_transport):
    harness = LifecycleHarness(api_client, api_transport)
    for name in ("n1", "n2"):
        await harness.node(name)
    return harness


async def test_node_that_stops_renewing_its_lease_is_tainted_until_it_recovers(harness):
    again = await harness.refresh_and_reconcile()
    assert 39 < again <= 41
    await harness.advance(30)
    await harness.renew("n1")
    await harness.refresh_and_reconcile()
    await harness.advance(20)
    await harness.refresh_and_reconcile()
    assert await harness.taints("n1") == set()
    assert await harness.taints("n2") == {(UNREACHABLE, NO_SCHEDULE), (UNREACHABLE, NO_EXECUTE)}
    node = await harness.client.get(core.NODES, Key("", "n2"))
    assert [c.status for c in node.status.conditions if c.type == "Ready"] == ["Unknown"]
    before = len(harness.transport.writes)
    await harness.refresh_and_reconcile()
    assert len(harness.transport.writes) == before
    await harness.report_ready(node)
    await harness.renew("n2")
    await harness.refresh_and_reconcile()
    assert await harness.taints("n2") == set()


async def test_wall_clock_jump_does_not_taint_nodes_as_unreachable(harness):
    """The server boots with yesterday's date, and NTP corrects it."""
    await harness.refresh_and_reconcile()
    harness.now += 86400
    await harness.refresh_and_reconcile()
    for name in ("n1", "n2"):
        assert await harness.taints(name) == set()


async def test_server_that_was_stalled_does_not_mark_nodes_unreachable(harness):
    await harness.refresh_and_reconcile()
    harness.tick += 300
    await harness.refresh_and_reconcile()
    assert await harness.taints("n2") == set()
    await harness.renew("n1")
    await harness.refresh_and_reconcile()
    await harness.advance(41)
    assert (UNREACHABLE, NO_EXECUTE) not in await harness.taints("n2")


async def test_connected_node_is_not_tainted_even_if_its_lease_is_stale(harness):
    harness.connected.add("n1")
    await harness.refresh_and_reconcile()
    await harness.advance(60)
    assert await harness.taints("n1") == set()
    assert (UNREACHABLE, NO_EXECUTE) in await harness.taints("n2")


async def test_large_fleet_gets_extra_time_to_reconnect_after_a_server_start(harness, monkeypatch):
    monkeypatch.setattr("edgekube.api.edge.offline_pods.NODES_WITHOUT_EXTRA_GRACE", 1)
    monkeypatch.setattr("edgekube.api.edge.offline_pods.RECONNECT_SECONDS_PER_NODE", 30)
    harness.connected.add("n1")
    await harness.refresh_and_reconcile()
    await harness.advance(60)
    assert await harness.taints("n2") == set()
    await harness.advance(20)
    assert (UNREACHABLE, NO_EXECUTE) in await harness.taints("n2")


async def test_no_execute_taint_is_withheld_while_all_nodes_are_offline(harness):
    await harness.refresh_and_reconcile()
    await harness.advance(100)
    await harness.refresh_and_reconcile()
    for name in ("n1", "n2"):
        assert await harness.taints(name) == {(UNREACHABLE, NO_SCHEDULE)}
    # One node reconnects. The other now gets a full grace period.
    await harness.renew("n1")
    await harness.report_ready(await harness.client.get(core.NODES, Key("", "n1")))
    await harness.refresh_and_reconcile()
    assert (UNREACHABLE, NO_EXECUTE) not in await harness.taints("n2")
    await harness.advance(30)
    await harness.renew("n1")
    await harness.refresh_and_reconcile()
    await harness.advance(20)
    await harness.refresh_and_reconcile()
    assert (UNREACHABLE, NO_EXECUTE) in await harness.taints("n2")


async def test_running_node_lifecycle_controller_taints_and_untaints_an_offline_node(api_client):
    names = ("n1", "n2")
    now = time.time()
    informers = Informers(api_client)
    clock = [now]
    options = ControllerOptions(clock=lambda: clock[0], tick=lambda: clock[0], node_monitor_grace_seconds=40)
    controller = build(
        ControllerContext(api_client, informers, options, EventBroadcaster(api_client, options.clock))
    )
    tasks = [asyncio.create_task(part.run()) for part in (informers, controller)]
    harness = LifecycleHarness(api_client, None)
    for name in names:
        await harness.node(name)

    async def eventually(check):
        await waiting.until(check, seconds=20, interval=0.01)

    async def known():
        leases = [lease.metadata.name for lease in informers.of(coordination.LEASES)]
        is_busy = controller.queue.metrics.queued or controller.queue.metrics.taken
        return set(leases) == set(controller.reconciler._heartbeats) == set(names) and not is_busy

    async def lost():
        return (UNREACHABLE, NO_EXECUTE) in await harness.taints("n2")

    async def noticed():
        found = informers.of(coordination.LEASES).get(Key("kube-node-lease", "n1"))
        return found is not None and found.spec.renew_time == format_micro_time(clock[0])

    await eventually(known)
    clock[0] += 41
    harness.now = clock[0]
    await harness.renew("n1")
    await eventually(noticed)
    controller.queue.add(ALL)
    await eventually(lost)
    assert await harness.taints("n1") == set()
    await harness.renew("n2")
    await harness.report_ready(await api_client.get(core.NODES, Key("", "n2")))
    await eventually(lambda: _n2_has_no_taints(harness))
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def _n2_has_no_taints(harness):
    return await harness.taints("n2") == set()


async def test_nodes_get_no_noexecute_taint_when_all_agents_are_stopped(harness):
    stopped = {"conditions": [{"type": "Ready", "status": "False", "reason": "KubeletStopped"}]}
    for name in ("n1", "n2"):
        await harness.client.patch(core.NODES, Key("", name), {"status": stopped}, subresource="status")
    await harness.refresh_and_reconcile()
    assert await harness.taints("n1") == {(NOT_READY, NO_SCHEDULE)}


async def test_job_pod_on_an_offline_node_is_evicted_when_its_toleration_expires(harness):
    await harness.client.create(
        core.SERVICE_ACCOUNTS,
        core_v1.ServiceAccount(metadata=meta_v1.ObjectMeta(name="default", namespace="default")),
    )
    spec = core_v1.PodSpec(node_name="n2", containers=(core_v1.Container(name="c", image="web:1"),))
    job = meta_v1.OwnerReference(api_version="batch/v1", kind="Job", name="j", uid="j", controller=True)
    created = await harness.client.create(
        core.PODS,
        core_v1.Pod(
            metadata=meta_v1.ObjectMeta(name="p", namespace="default", owner_references=(job,)), spec=spec
        ),
    )
    assert {t.toleration_seconds for t in created.spec.tolerations} == {300}
    await harness.refresh_and_reconcile()
    await harness.advance(30)
    await harness.renew("n1")
    await harness.refresh_and_reconcile()
    await harness.advance(20)
    await harness.refresh_and_reconcile()
    key = Key("default", "p")
    assert list(harness.eviction.keys_of_pod(created)) == [key]
    again = await harness.eviction.reconcile(key)
    assert 298 <= again <= 300
    harness.now += 86400
    assert 298 <= await harness.eviction.reconcile(key) <= 300, (
        "a wall clock jump must not shorten the toleration"
    )
    harness.tick += 301
    await harness.eviction.reconcile(key)
    assert (await harness.client.get(core.PODS, key)).metadata.deletion_timestamp
    await asyncio.sleep(0)


async def test_out_of_service_taint_force_deletes_pods_once_the_node_is_not_ready(harness):
    """This follows the guide for nodes that have lost power.

    The guide sets the taint `out-of-service=nodeshutdown:NoExecute` with `kubectl taint`.
    """
    await harness.client.create(
        core.SERVICE_ACCOUNTS,
        core_v1.ServiceAccount(metadata=meta_v1.ObjectMeta(name="default", namespace="default")),
    )
    spec = core_v1.PodSpec(node_name="n2", containers=(core_v1.Container(name="c", image="web:1"),))
    meta = meta_v1.ObjectMeta(name="db-0", namespace="default")
    await harness.client.create(core.PODS, core_v1.Pod(metadata=meta, spec=spec))
    collector = PodGcReconciler(harness.context)
    taint = {"key": OUT_OF_SERVICE, "value": "nodeshutdown", "effect": NO_EXECUTE}
    await harness.client.patch(core.NODES, Key("", "n2"), {"spec": {"taints": [taint]}})
    await harness.refresh_and_reconcile()
    await harness.eviction.reconcile(Key("default", "db-0"))
    await harness.refresh_and_reconcile()
    await collector.reconcile(pod_gc.ALL)
    (pod,) = (await harness.client.list(core.PODS)).items
    assert pod.metadata.deletion_timestamp, "a Ready node must terminate its pods itself"
    stopped = {"conditions": [{"type": "Ready", "status": "Unknown"}]}
    await harness.client.patch(core.NODES, Key("", "n2"), {"status": stopped}, subresource="status")
    await harness.refresh_and_reconcile()
    assert collector.keys_of_pod(pod) == [pod_gc.ALL]
    await collector.reconcile(pod_gc.ALL)
    assert not (await harness.client.list(core.PODS)).items


@pytest.mark.attack("stolen board", "corrupts its Node and pods to prevent their deletion")
async def test_pod_at_the_object_size_limit_is_garbage_collected_after_its_node_is_removed(harness):
    meta = meta_v1.ObjectMeta(name="default", namespace="default")
    await harness.client.create(core.SERVICE_ACCOUNTS, core_v1.ServiceAccount(metadata=meta))
    spec = core_v1.PodSpec(node_name="removed", containers=(core_v1.Container(name="c", image="web:1"),))
    await harness.client.create(core.PODS, core_v1.Pod(metadata=meta, spec=spec))

    async def fill(size):
        patch = {"status": {"message": "x" * size}}
        await harness.client.patch(core.PODS, Key("default", "default"), patch, subresource="status")

    with pytest.raises(RequestEntityTooLarge) as refusal:
        await fill(OBJECT_BYTES - 100)
    excess = int(re.search(r"would have (\d+)", str(refusal.value))[1]) - OBJECT_BYTES
    await fill(OBJECT_BYTES - 100 - excess)
    collector = PodGcReconciler(harness.context)
    await harness.refresh_and_reconcile()
    harness.tick += await collector.reconcile(pod_gc.ALL)
    await collector.reconcile(pod_gc.ALL)
    assert not (await harness.client.list(core.PODS)).items
