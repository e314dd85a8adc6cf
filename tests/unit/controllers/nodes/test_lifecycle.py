"""Lost nodes against the real API server, with a clock of our own."""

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
from edgekube.apiserver.registry.object_limits import OBJECT_BYTES
from edgekube.control.events import EventBroadcaster
from edgekube.control.informer import Informers
from edgekube.controllers import pod_gc
from edgekube.controllers.context import ControllerContext, ControllerOptions
from edgekube.controllers.nodes.lifecycle import ALL, NodeLifecycleReconciler, build
from edgekube.controllers.nodes.taint_eviction import TaintEvictionReconciler
from edgekube.controllers.pod_gc import PodGcReconciler
from edgekube.lib.clock import format_micro_time
from tests.support import waiting


class Lab:
    """Two nodes, their leases, and a clock; reconciles when told."""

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
        made = await self.client.create(core.NODES, core_v1.Node(metadata=meta))
        await self.alive(made)
        meta = meta_v1.ObjectMeta(name=name, namespace="kube-node-lease")
        await self.client.create(coordination.LEASES, coordination_v1.Lease(metadata=meta))

    async def alive(self, node):
        status = {"conditions": [{"type": "Ready", "status": "True", "reason": "KubeletReady"}]}
        await self.client.patch(
            core.NODES, Key("", node.metadata.name), {"status": status}, subresource="status"
        )

    async def renew(self, name):
        key = Key("kube-node-lease", name)
        await self.client.patch(
            coordination.LEASES, key, {"spec": {"renewTime": format_micro_time(self.now)}}
        )

    async def spend(self, seconds):
        """Let time pass, looking as often as the loop would."""
        for _ in range(seconds):
            self.now = self.now + 1
            self.tick = self.tick + 1
            await self.lifecycle.reconcile(ALL)

    async def look(self):
        # The caches are filled by the API's own answers.
        for informer in self.informers:
            await informer._list()
        return await self.lifecycle.reconcile(ALL)

    async def taints(self, name):
        node = await self.client.get(core.NODES, Key("", name))
        return {(taint.key, taint.effect) for taint in node.spec.taints}


@pytest.fixture
async def lab(api_client, api_carrier):
    lab = Lab(api_client, api_carrier)
    for name in ("n1", "n2"):
        await lab.node(name)
    return lab


async def test_a_silent_node_is_lost_and_found(lab):
    again = await lab.look()
    assert 39 < again <= 41
    await lab.spend(30)
    await lab.renew("n1")
    await lab.look()
    await lab.spend(20)
    await lab.look()
    assert await lab.taints("n1") == set()
    assert await lab.taints("n2") == {(UNREACHABLE, NO_SCHEDULE), (UNREACHABLE, NO_EXECUTE)}
    node = await lab.client.get(core.NODES, Key("", "n2"))
    assert [c.status for c in node.status.conditions if c.type == "Ready"] == ["Unknown"]
    before = len(lab.transport.writes)
    await lab.look()
    assert len(lab.transport.writes) == before
    await lab.alive(node)
    await lab.renew("n2")
    await lab.look()
    assert await lab.taints("n2") == set()


async def test_a_clock_set_right_loses_no_node_and_drives_no_pod_away(lab):
    """The server boots with yesterday's time, and NTP corrects it."""
    await lab.look()
    lab.now += 86400
    await lab.look()
    for name in ("n1", "n2"):
        assert await lab.taints(name) == set()


async def test_a_server_that_was_late_itself_calls_nobody_lost(lab):
    await lab.look()
    lab.tick += 300
    await lab.look()
    assert await lab.taints("n2") == set()
    await lab.renew("n1")
    await lab.look()
    await lab.spend(41)
    assert (UNREACHABLE, NO_EXECUTE) not in await lab.taints("n2")


async def test_a_connected_node_lives_however_late_its_lease_is(lab):
    lab.connected.add("n1")
    await lab.look()
    await lab.spend(60)
    assert await lab.taints("n1") == set()
    assert (UNREACHABLE, NO_EXECUTE) in await lab.taints("n2")


async def test_a_large_fleet_has_longer_to_connect_to_a_new_server(lab, monkeypatch):
    monkeypatch.setattr("edgekube.api.edge.offline_pods.PROMPT_BOARDS", 1)
    monkeypatch.setattr("edgekube.api.edge.offline_pods.SECONDS_PER_BOARD", 30)
    lab.connected.add("n1")
    await lab.look()
    await lab.spend(60)
    assert await lab.taints("n2") == set()
    await lab.spend(20)
    assert (UNREACHABLE, NO_EXECUTE) in await lab.taints("n2")


async def test_when_all_are_silent_the_master_is_cut_off(lab):
    await lab.look()
    await lab.spend(100)
    await lab.look()
    for name in ("n1", "n2"):
        assert await lab.taints(name) == {(UNREACHABLE, NO_SCHEDULE)}
    # One is heard of again: the other gets its full time.
    await lab.renew("n1")
    await lab.alive(await lab.client.get(core.NODES, Key("", "n1")))
    await lab.look()
    assert (UNREACHABLE, NO_EXECUTE) not in await lab.taints("n2")
    await lab.spend(30)
    await lab.renew("n1")
    await lab.look()
    await lab.spend(20)
    await lab.look()
    assert (UNREACHABLE, NO_EXECUTE) in await lab.taints("n2")


async def test_the_loop_finds_out_by_itself(api_client):
    names = ("n1", "n2")
    now = time.time()
    informers = Informers(api_client)
    clock = [now]
    options = ControllerOptions(clock=lambda: clock[0], tick=lambda: clock[0], node_monitor_grace_seconds=40)
    controller = build(
        ControllerContext(api_client, informers, options, EventBroadcaster(api_client, options.clock))
    )
    tasks = [asyncio.create_task(part.run()) for part in (informers, controller)]
    lab = Lab(api_client, None)
    for name in names:
        await lab.node(name)

    async def eventually(check):
        await waiting.until(check, seconds=20, interval=0.01)

    async def known():
        leases = [lease.metadata.name for lease in informers.of(coordination.LEASES)]
        is_busy = controller.queue.metrics.queued or controller.queue.metrics.taken
        return set(leases) == set(controller.reconciler._heartbeats) == set(names) and not is_busy

    async def lost():
        return (UNREACHABLE, NO_EXECUTE) in await lab.taints("n2")

    async def noticed():
        found = informers.of(coordination.LEASES).get(Key("kube-node-lease", "n1"))
        return found is not None and found.spec.renew_time == format_micro_time(clock[0])

    await eventually(known)
    clock[0] += 41
    lab.now = clock[0]
    await lab.renew("n1")
    await eventually(noticed)
    controller.queue.add(ALL)
    await eventually(lost)
    assert await lab.taints("n1") == set()
    await lab.renew("n2")
    await lab.alive(await api_client.get(core.NODES, Key("", "n2")))
    await eventually(lambda: _none(lab))
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def _none(lab):
    return await lab.taints("n2") == set()


async def test_stopping_the_only_ready_node_drives_nobody_out(lab):
    stopped = {"conditions": [{"type": "Ready", "status": "False", "reason": "KubeletStopped"}]}
    for name in ("n1", "n2"):
        await lab.client.patch(core.NODES, Key("", name), {"status": stopped}, subresource="status")
    await lab.look()
    assert await lab.taints("n1") == {(NOT_READY, NO_SCHEDULE)}


async def test_a_jobs_pods_on_a_lost_node_go_when_their_patience_is_over(lab):
    await lab.client.create(
        core.SERVICE_ACCOUNTS,
        core_v1.ServiceAccount(metadata=meta_v1.ObjectMeta(name="default", namespace="default")),
    )
    spec = core_v1.PodSpec(node_name="n2", containers=(core_v1.Container(name="c", image="web:1"),))
    job = meta_v1.OwnerReference(api_version="batch/v1", kind="Job", name="j", uid="j", controller=True)
    made = await lab.client.create(
        core.PODS,
        core_v1.Pod(
            metadata=meta_v1.ObjectMeta(name="p", namespace="default", owner_references=(job,)), spec=spec
        ),
    )
    assert {t.toleration_seconds for t in made.spec.tolerations} == {300}
    await lab.look()
    await lab.spend(30)
    await lab.renew("n1")
    await lab.look()
    await lab.spend(20)
    await lab.look()
    key = Key("default", "p")
    assert list(lab.eviction.keys_of_pod(made)) == [key]
    again = await lab.eviction.reconcile(key)
    assert 298 <= again <= 300
    lab.now += 86400
    assert 298 <= await lab.eviction.reconcile(key) <= 300, "only the clock was set"
    lab.tick += 301
    await lab.eviction.reconcile(key)
    assert (await lab.client.get(core.PODS, key)).metadata.deletion_timestamp
    await asyncio.sleep(0)


async def test_a_node_out_of_service_frees_its_pods(lab):
    """As the guide for nodes without power has it: kubectl taint nodes n2 …/out-of-service=nodeshutdown:NoExecute."""
    await lab.client.create(
        core.SERVICE_ACCOUNTS,
        core_v1.ServiceAccount(metadata=meta_v1.ObjectMeta(name="default", namespace="default")),
    )
    spec = core_v1.PodSpec(node_name="n2", containers=(core_v1.Container(name="c", image="web:1"),))
    meta = meta_v1.ObjectMeta(name="db-0", namespace="default")
    await lab.client.create(core.PODS, core_v1.Pod(metadata=meta, spec=spec))
    collector = PodGcReconciler(lab.context)
    taint = {"key": OUT_OF_SERVICE, "value": "nodeshutdown", "effect": NO_EXECUTE}
    await lab.client.patch(core.NODES, Key("", "n2"), {"spec": {"taints": [taint]}})
    await lab.look()
    await lab.eviction.reconcile(Key("default", "db-0"))
    await lab.look()
    await collector.reconcile(pod_gc.ALL)
    (pod,) = (await lab.client.list(core.PODS)).items
    assert pod.metadata.deletion_timestamp, "while the node is Ready it ends its pods itself"
    stopped = {"conditions": [{"type": "Ready", "status": "Unknown"}]}
    await lab.client.patch(core.NODES, Key("", "n2"), {"status": stopped}, subresource="status")
    await lab.look()
    assert collector.keys_of_pod(pod) == [pod_gc.ALL]
    await collector.reconcile(pod_gc.ALL)
    assert not (await lab.client.list(core.PODS)).items


@pytest.mark.attack("stolen board", "spoils its Node and pods, so that they stay")
async def test_a_pod_too_full_for_another_condition_goes_with_its_node(lab):
    meta = meta_v1.ObjectMeta(name="default", namespace="default")
    await lab.client.create(core.SERVICE_ACCOUNTS, core_v1.ServiceAccount(metadata=meta))
    spec = core_v1.PodSpec(node_name="removed", containers=(core_v1.Container(name="c", image="web:1"),))
    await lab.client.create(core.PODS, core_v1.Pod(metadata=meta, spec=spec))

    async def fill(size):
        patch = {"status": {"message": "x" * size}}
        await lab.client.patch(core.PODS, Key("default", "default"), patch, subresource="status")

    with pytest.raises(RequestEntityTooLarge) as refusal:
        await fill(OBJECT_BYTES - 100)
    excess = int(re.search(r"would have (\d+)", str(refusal.value))[1]) - OBJECT_BYTES
    await fill(OBJECT_BYTES - 100 - excess)
    collector = PodGcReconciler(lab.context)
    await lab.look()
    lab.tick += await collector.reconcile(pod_gc.ALL)
    await collector.reconcile(pod_gc.ALL)
    assert not (await lab.client.list(core.PODS)).items
