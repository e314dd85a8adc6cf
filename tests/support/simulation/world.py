"""Holds the server, the nodes and the apps of one run, and its history."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager, suppress
from functools import partial

import msgspec

from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.api.errors import NotFound
from edgekube.api.kinds.core_v1 import NODES
from tests.support.simulation.apps import App
from tests.support.simulation.determinism import now
from tests.support.simulation.disks import PageCache
from tests.support.simulation.host_changes.fleet import Fleet
from tests.support.simulation.host_changes.machine import Machine
from tests.support.simulation.images import Registry
from tests.support.simulation.manifests import ZONE, site_of
from tests.support.simulation.nodes import Node
from tests.support.simulation.server import LossyBroker, Server
from tests.support.simulation.volumes.ledger import Decision

TAINTS = {
    "taint": {"key": "example.com/untrusted", "effect": "NoSchedule"},
    "out-of-service": {
        "key": "node.kubernetes.io/out-of-service",
        "value": "nodeshutdown",
        "effect": "NoExecute",
    },
}


class World:
    def __init__(self, scenario, folder, records):
        self.scenario = scenario
        self.server = Server(
            folder, LossyBroker(scenario.detection_seconds), records, on_failover=self._record_failover
        )
        self.registry = Registry(is_reachable=scenario.has_internet, pull_seconds=scenario.pull_seconds)
        self.apps = {spec.name: App(spec, self.server, self.registry) for spec in scenario.apps}
        self.claims = {claim.name: claim for app in self.apps.values() for claim in app.ledger.claims}
        self.nodes = {}
        self.fleet = None
        self.page_cache = PageCache()
        self.tasks = []
        self.history = []
        self.counts = Counter()
        self._true_since = {}
        self._failovers = set()

    async def start(self):
        await self.server.boot()
        new_node = partial(
            partial(Machine, start_task=self.start_task) if self.scenario.host_policy else Node,
            apps=self.apps,
            registry=self.registry,
            record=self.record,
            startup_seconds=self.scenario.startup_seconds,
        )
        nodes = await asyncio.gather(*(self.server.add_board(name, new_node) for name in self.scenario.nodes))
        self.nodes = {node.name: node for node in nodes}
        for node in nodes:
            # A standby must be in the site of its primary.
            labels = {ZONE: "home" if self.claims else site_of(node.name)}
            metadata = {"labels": labels, "annotations": {KEY_ANNOTATION: node.public_key}}
            await self.server.client.patch(NODES, node.key, {"metadata": metadata})
        if self.scenario.host_policy:
            self.fleet = Fleet(self)
        if self.scenario.has_backups:
            await self.server.backups.configure()
        for app in self.apps.values():
            await app.install()

    def start_task(self, work):
        """Start work that may outlast its step. The runner raises its exception at the end."""
        self.tasks.append(asyncio.create_task(work))
        return self.tasks[-1]

    def record(self, text):
        self.history.append((now(), text.replace(str(self.server.folder), "")))

    def _record_failover(self, event):
        # After a restart of the server, the new informer lists the old events again.
        if (event.metadata.uid, event.count) in self._failovers:
            return
        self._failovers.add((event.metadata.uid, event.count))
        claim = self.claims[event.involved_object.name]
        self.record(f"{claim.name}: {event.message}")
        self.expect_moves()
        (app,) = (each for each in self.apps.values() if claim in each.ledger.claims)
        decisions = (each for sibling in app.ledger.claims for each in sibling.decisions)
        is_automatic = not any(each.ended_at > now() for each in decisions) and not any(
            f"from {node.name} " in event.message and (node.is_removed or node.is_unplugged)
            for node in self.nodes.values()
        )
        self.counts["failover", "automatic" if is_automatic else "by the owner"] += 1
        claim.decisions.append(
            Decision(
                action="Failover", at=now(), ended_at=now(), message=event.message, is_automatic=is_automatic
            )
        )

    def node_at(self, path):
        """Return the node whose disk has a path."""
        return self.nodes[path.relative_to(self.server.folder).parts[0]]

    def hosts(self, app):
        """Return the nodes of the cluster that an app selects."""
        return [node for node in self.nodes.values() if app.selects(node.name) and not node.is_removed]

    def expect_moves(self):
        """Record that pods may now stop or move for a reason other than a rollout."""
        for app in self.apps.values():
            app.moved_at = now()
            app.attempt_at = now()

    @asynccontextmanager
    async def owner(self, text):
        """Wait until the server is up, keep it up during the block, and record what the owner has done."""
        async with self.server.lock:
            yield self.server.client
            self.record(f"OWNER {text}")

    async def configure_node(self, node):
        """Make a Node object match the owner's decisions."""
        client = self.server.client
        if node.is_removed:
            with suppress(NotFound):
                await client.delete(NODES, node.key)
            return
        current = await client.get(NODES, node.key)
        keys = {each["key"] for each in TAINTS.values()}
        taints = [msgspec.to_builtins(each) for each in current.spec.taints if each.key not in keys]
        taints += (taint for name, taint in TAINTS.items() if name in node.restrictions)
        spec = {"taints": taints, "unschedulable": "cordon" in node.restrictions}
        await client.patch(NODES, node.key, {"spec": spec})

    def duration(self, key, condition):
        """Return for how many seconds the condition was true in every call with this key."""
        if not condition:
            self._true_since.pop(key, None)
            return 0
        return now() - self._true_since.setdefault(key, now())
