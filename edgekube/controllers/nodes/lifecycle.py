"""Node lifecycle controller: marks nodes whose Lease expired. It has one key, since evictions depend on all nodes."""

import asyncio
import math
from collections.abc import Sequence
from itertools import islice

import msgspec

from edgekube.api.edge.offline_pods import reconnect_allowance
from edgekube.api.kinds import coordination_v1 as coordination
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import key_of
from edgekube.api.types import coordination_v1, core_v1
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.nodes.health import Heartbeat, is_node_ready, plan, update_heartbeats

NAMESPACE = "kube-node-lease"
ALL = "all"
MAX_REGISTERED_EVENTS = 100
"""Of one look: to a server that starts, every node is new."""
WRITTEN_AT_ONCE = 64
LATE_SECONDS = 5.0
"""A look that comes so much later than it was due says nothing of the nodes: this server was busy or stood still."""


class NodeLifecycleReconciler:
    """Writes conditions and taints of nodes by their heartbeats."""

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
        """Name, resourceVersion, lost and disrupted of nodes that needed no more writes."""
        self._awaited: set[str] = set()
        """Nodes of the first look that have not connected since."""
        self._awaited_until: float | None = None
        self._due = math.inf
        """When the next look was to be (monotonic seconds)."""

    def observe_lease(self, lease: coordination_v1.Lease) -> bool:
        """Record the heartbeat of a renewed Lease; return whether its node was marked as lost."""
        name = lease.metadata.name
        if lease.metadata.namespace != NAMESPACE:
            return False
        before = self._heartbeats.get(name)
        if before is None or before.renewed != lease.spec.renew_time:
            self._heartbeats[name] = Heartbeat(lease.spec.renew_time, self._tick())
        return name in self._lost

    async def reconcile(self, _key: str) -> float | None:
        """Check all nodes; return the seconds until the next Lease may expire."""
        now = self._tick()
        nodes = tuple(self.nodes)
        self._register(nodes)
        renewals = {
            lease.metadata.name: lease.spec.renew_time
            for lease in self.leases
            if lease.metadata.namespace == NAMESPACE
        }
        self._heartbeats = update_heartbeats(nodes, renewals, self._heartbeats, now)
        self._forgive(now)
        lost = {
            node.metadata.name
            for node in nodes
            if now - self._heartbeats[node.metadata.name].observed_at > self._grace
        }
        disrupted = bool(nodes) and not any(
            is_node_ready(node) and node.metadata.name not in lost for node in nodes
        )
        if self._disrupted and not disrupted:
            # The server was cut off and is back: every node gets the full grace period again.
            self._heartbeats = {name: Heartbeat(sign.renewed, now) for name, sign in self._heartbeats.items()}
            lost = set()
        self._disrupted = disrupted
        self._lost = lost
        await self._write_changed(nodes)
        waits = [
            self._heartbeats[n.metadata.name].observed_at + self._grace - now
            for n in nodes
            if n.metadata.name not in lost
        ]
        again = max(1.0, min(waits) + 0.1) if waits else None
        self._due = math.inf if again is None else now + again
        return again

    def _forgive(self, now: float) -> None:
        """Let connected and awaited nodes count as heard of just now; all nodes, when this look came late."""
        late = now - self._due > LATE_SECONDS
        # Who was connected at the last look may have been so until now.
        before = self._connected
        self._connected = set(filter(self._is_connected, self._heartbeats))
        if self._awaited_until is None:
            self._awaited = set(self._heartbeats)
            self._awaited_until = now + reconnect_allowance(len(self._awaited))
        self._awaited = self._awaited - self._connected if now < self._awaited_until else set()
        for name, sign in self._heartbeats.items():
            if late or name in before or name in self._connected or name in self._awaited:
                self._heartbeats[name] = Heartbeat(sign.renewed, now)

    def _register(self, nodes: Sequence[core_v1.Node]) -> None:
        """Tell of nodes that came, went or are no more ready since the last look, as Kubernetes does."""
        found = {node.metadata.name: node for node in nodes}
        for name in islice(found.keys() - self._known.keys(), MAX_REGISTERED_EVENTS):
            text = f"Node {name} event: Registered Node {name} in Controller"
            self._events.normal(found[name], "RegisteredNode", text)
        for name in self._known.keys() - found.keys():
            text = f"Node {name} event: Removing Node {name} from Controller"
            self._events.normal(self._known[name], "RemovingNode", text)
        for name in found.keys() & self._known.keys():
            # Whoever wrote it: the hub does when a node's connection is lost, long before its Lease ends.
            if (
                self._known[name] is not found[name]
                and is_node_ready(self._known[name])
                and not is_node_ready(found[name])
            ):
                text = f"Node {name} status is now: NodeNotReady"
                self._events.normal(found[name], "NodeNotReady", text)
        self._known = found

    async def _write_changed(self, nodes: Sequence[core_v1.Node]) -> None:
        """Write side by side, so that a site's nodes share commits; one that fails holds up no other."""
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
        errors = []
        for start in range(0, len(changed), WRITTEN_AT_ONCE):
            writes = (
                self._write(
                    node, self._clock(), lost=node.metadata.name in self._lost, evict=not self._disrupted
                )
                for node in changed[start : start + WRITTEN_AT_ONCE]
            )
            errors += [error for error in await asyncio.gather(*writes, return_exceptions=True) if error]
        if errors:
            raise errors[0]
        self._settled = set(states)

    async def _write(self, node: core_v1.Node, now: float, *, lost: bool, evict: bool) -> None:
        decided = plan(node, now, lost=lost, evict=evict)
        if decided.conditions is not None:
            status = msgspec.structs.replace(node.status, conditions=decided.conditions)
            node = await self._writer.update(
                msgspec.structs.replace(node, status=status), subresource="status"
            )
        if decided.taints is not None:
            meta = {"uid": node.metadata.uid, "resourceVersion": node.metadata.resource_version}
            taints = [msgspec.to_builtins(taint) for taint in decided.taints]
            await self._writer.patch(key_of(node), {"metadata": meta, "spec": {"taints": taints or None}})


def build(context: ControllerContext) -> Controller[str]:
    """Return the controller."""
    logic = NodeLifecycleReconciler(context)
    controller = Controller("node-lifecycle", logic)

    def lease_changed(_old: coordination_v1.Lease | None, new: coordination_v1.Lease | None) -> None:
        # Renewals are frequent; only that of a lost node changes anything.
        if new is not None and logic.observe_lease(new):
            controller.queue.add(ALL)

    controller.watch(logic.nodes, lambda _: [ALL], size=lambda _key: len(logic.nodes))
    controller.wait_for(logic.leases)
    logic.leases.subscribe(lease_changed)
    return controller
