"""Marks nodes whose Lease has expired as unreachable, and keeps node taints in sync with conditions.

The controller has a single work queue key, because the decision to evict pods depends on all nodes.
"""

import math
from collections.abc import Sequence
from itertools import islice

import msgspec

from edgekube.api.edge.offline_pods import reconnect_grace_seconds
from edgekube.api.kinds import coordination_v1 as coordination
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import key_of
from edgekube.api.types import coordination_v1, core_v1
from edgekube.client.control.object_errors import ObjectsFailed
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter, guarded_patch
from edgekube.lib.tasks import gather_outcomes
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.nodes.health import Heartbeat, is_node_ready, plan, update_heartbeats

NAMESPACE = "kube-node-lease"
ALL = "all"
MAX_REGISTERED_EVENTS = 100
"""The maximum number of RegisteredNode events per reconcile.

After a server restart, every node appears new.
"""
MAX_CONCURRENT_WRITES = 64
MAX_RECONCILE_DELAY_SECONDS = 5.0
"""If a reconcile is later than this, the server was busy or suspended, so missed heartbeats are ignored."""


class NodeLifecycleReconciler:
    """Updates the conditions and taints of nodes based on their heartbeats."""

    def __init__(self, context: ControllerContext) -> None:
        self.nodes = context.informers.of(core.NODES)
        self.leases = context.informers.of(coordination.LEASES)
        self._writer = ObjectWriter(context.client, self.nodes)
        self._clock = context.clock
        self._tick = context.tick
        self._grace = context.options.node_monitor_grace_seconds
        self._is_connected = context.options.is_connected
        self._events = context.events.recorder("node-controller")
        self._heartbeats: dict[str, Heartbeat] = {}
        self._disrupted = False
        self._lost: set[str] = set()
        self._known: dict[str, core_v1.Node] = {}
        self._connected: set[str] = set()
        self._settled: set[tuple[str, str, bool, bool]] = set()
        """The node states that need no further writes, as (name, resourceVersion, lost, disrupted)."""
        self._awaited: set[str] = set()
        """The nodes that existed at the first reconcile and have not connected since."""
        self._awaited_until: float | None = None
        self._due = math.inf
        """When the next reconcile is due, on the monotonic clock."""

    def observe_lease(self, lease: coordination_v1.Lease) -> bool:
        """Record the heartbeat from a node's Lease, and return whether the node was considered offline."""
        name = lease.metadata.name
        if lease.metadata.namespace != NAMESPACE:
            return False
        previous = self._heartbeats.get(name)
        if previous is None or previous.renewed != lease.spec.renew_time:
            self._heartbeats[name] = Heartbeat(lease.spec.renew_time, self._tick())
        return name in self._lost

    async def reconcile(self, _key: str) -> float | None:
        """Check the heartbeats of all nodes, and update their conditions and taints.

        Return the seconds until the next node Lease can expire.
        """
        now = self._tick()
        nodes = tuple(self.nodes)
        self._record_node_events(nodes)
        renewals = {
            lease.metadata.name: lease.spec.renew_time
            for lease in self.leases
            if lease.metadata.namespace == NAMESPACE
        }
        self._heartbeats = update_heartbeats(nodes, renewals, self._heartbeats, now)
        self._reset_heartbeats(now)
        lost = {
            node.metadata.name
            for node in nodes
            if now - self._heartbeats[node.metadata.name].observed_at > self._grace
        }
        disrupted = bool(nodes) and not any(
            is_node_ready(node) and node.metadata.name not in lost for node in nodes
        )
        if self._disrupted and not disrupted:
            # The server was disconnected from all nodes, so every node gets the full grace period again.
            self._heartbeats = {
                name: Heartbeat(heartbeat.renewed, now) for name, heartbeat in self._heartbeats.items()
            }
            lost = set()
        self._disrupted = disrupted
        self._lost = lost
        failures = await self._write_changed(nodes)
        delays = [
            self._heartbeats[n.metadata.name].observed_at + self._grace - now
            for n in nodes
            if n.metadata.name not in lost
        ]
        requeue_after = max(1.0, min(delays) + 0.1) if delays else None
        self._due = math.inf if requeue_after is None else now + requeue_after
        if failures:
            raise ObjectsFailed(failures, requeue_after)
        return requeue_after

    def _reset_heartbeats(self, now: float) -> None:
        """Reset the heartbeat timers of nodes that must not be marked as offline yet.

        This applies to connected nodes, and to nodes that still have time to reconnect after a server
        restart. If the controller itself runs much later than scheduled, the timers of all nodes are reset.
        """
        late = now - self._due > MAX_RECONCILE_DELAY_SECONDS
        # A node that was connected at the last reconcile may have stayed connected until just now.
        previous = self._connected
        self._connected = set(filter(self._is_connected, self._heartbeats))
        if self._awaited_until is None:
            self._awaited = set(self._heartbeats)
            self._awaited_until = now + reconnect_grace_seconds(len(self._awaited))
        self._awaited = self._awaited - self._connected if now < self._awaited_until else set()
        for name, heartbeat in self._heartbeats.items():
            if late or name in previous or name in self._connected or name in self._awaited:
                self._heartbeats[name] = Heartbeat(heartbeat.renewed, now)

    def _record_node_events(self, nodes: Sequence[core_v1.Node]) -> None:
        """Record events for nodes that were added, were removed or became NotReady, as Kubernetes does."""
        current = {node.metadata.name: node for node in nodes}
        for name in islice(current.keys() - self._known.keys(), MAX_REGISTERED_EVENTS):
            text = f"Node {name} event: Registered Node {name} in Controller"
            self._events.normal(current[name], "RegisteredNode", text)
        for name in self._known.keys() - current.keys():
            text = f"Node {name} event: Removing Node {name} from Controller"
            self._events.normal(self._known[name], "RemovingNode", text)
        for name in current.keys() & self._known.keys():
            # Any component can write this change. The hub does when a connection drops, long before the
            # Lease expires.
            if (
                self._known[name] is not current[name]
                and is_node_ready(self._known[name])
                and not is_node_ready(current[name])
            ):
                text = f"Node {name} status is now: NodeNotReady"
                self._events.normal(current[name], "NodeNotReady", text)
        self._known = current

    async def _write_changed(self, nodes: Sequence[core_v1.Node]) -> list[tuple[core_v1.Node, Exception]]:
        """Write the changed Nodes concurrently, so that the database commits them together.

        A failed write does not prevent the other writes. The result lists each failed Node with its error.
        """
        states = {
            (
                node.metadata.name,
                node.metadata.resource_version,
                node.metadata.name in self._lost,
                self._disrupted,
            ): node
            for node in nodes
        }
        changed = [node for state, node in states.items() if state not in self._settled]
        results = []
        for start in range(0, len(changed), MAX_CONCURRENT_WRITES):
            writes = (
                self._write(
                    node, self._clock(), lost=node.metadata.name in self._lost, evict=not self._disrupted
                )
                for node in changed[start : start + MAX_CONCURRENT_WRITES]
            )
            results += await gather_outcomes(*writes)
        failures = [
            (node, error)
            for node, error in zip(changed, results, strict=True)
            if isinstance(error, Exception)
        ]
        if not any(results):
            self._settled = set(states)
        return failures

    async def _write(self, node: core_v1.Node, now: float, *, lost: bool, evict: bool) -> None:
        planned = plan(node, now, lost=lost, evict=evict)
        if planned.conditions is not None:
            status = msgspec.structs.replace(node.status, conditions=planned.conditions)
            node = await self._writer.update_status(node, status)
        if planned.taints is not None:
            taints = [msgspec.to_builtins(taint) for taint in planned.taints]
            await self._writer.patch(key_of(node), guarded_patch(node) | {"spec": {"taints": taints or None}})


def build(context: ControllerContext) -> Controller[str]:
    """Create the node lifecycle controller."""
    reconciler = NodeLifecycleReconciler(context)
    controller = Controller("node-lifecycle", reconciler)

    def lease_changed(_old: coordination_v1.Lease | None, new: coordination_v1.Lease | None) -> None:
        # Renewals are frequent, and only a renewal by an offline node requires a reconcile.
        if new is not None and reconciler.observe_lease(new):
            controller.queue.add(ALL)

    controller.watch(reconciler.nodes, lambda _: [ALL], size=lambda _key: len(reconciler.nodes))
    controller.wait_for(reconciler.leases)
    reconciler.leases.subscribe(lease_changed)
    return controller
