"""Holds the server, the nodes and the apps of one run, and its history."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager, suppress
from functools import partial

import msgspec

from edgekube.api.errors import NotFound
from edgekube.api.kinds.core_v1 import NODES
from tests.support.simulation.apps import App
from tests.support.simulation.determinism import now
from tests.support.simulation.disks import PageCache
from tests.support.simulation.images import Registry
from tests.support.simulation.manifests import ZONE, site_of
from tests.support.simulation.nodes import Node
from tests.support.simulation.server import LossyBroker, Server

TAINT = {"key": "example.com/untrusted", "effect": "NoSchedule"}


class World:
    def __init__(self, scenario, folder, records):
        self.scenario = scenario
        self.server = Server(folder, LossyBroker(scenario.detection_seconds), records)
        self.registry = Registry(is_reachable=scenario.has_internet, pull_seconds=scenario.pull_seconds)
        self.apps = {spec.name: App(spec, self.server, self.registry) for spec in scenario.apps}
        self.nodes = {}
        self.page_cache = PageCache()
        self.history = []
        self.counts = Counter()
        self._true_since = {}

    async def start(self):
        await self.server.boot()
        new_node = partial(
            Node,
            apps=self.apps,
            registry=self.registry,
            record=self.record,
            startup_seconds=self.scenario.startup_seconds,
        )
        nodes = await asyncio.gather(*(self.server.add_board(name, new_node) for name in self.scenario.nodes))
        self.nodes = {node.name: node for node in nodes}
        for node in nodes:
            await self.server.client.patch(
                NODES, node.key, {"metadata": {"labels": {ZONE: site_of(node.name)}}}
            )
        for app in self.apps.values():
            await app.install()

    def record(self, text):
        self.history.append((now(), text))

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
        taints = [msgspec.to_builtins(each) for each in current.spec.taints if each.key != TAINT["key"]]
        if "taint" in node.restrictions:
            taints.append(TAINT)
        spec = {"taints": taints, "unschedulable": "cordon" in node.restrictions}
        await client.patch(NODES, node.key, {"spec": spec})

    def duration(self, key, condition):
        """Return for how many seconds the condition was true in every call with this key."""
        if not condition:
            self._true_since.pop(key, None)
            return 0
        return now() - self._true_since.setdefault(key, now())
