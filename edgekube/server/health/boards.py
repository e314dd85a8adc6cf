"""Maintain a Board (a node's health summary) for every Node, in a cache for all dashboards."""

import asyncio
import time
from collections.abc import Iterable
from contextlib import suppress

from edgekube.api.edge.host_changes import is_carrier
from edgekube.api.edge.pod_rollouts import SWITCHED, TRIAL
from edgekube.api.edge.problems import CLUSTER
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.api.kinds.edgekube_v1 import Board
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.client.control.index import node_of
from edgekube.client.control.informer import Informers
from edgekube.client.control.object_cache import ObjectCache, Subset
from edgekube.client.control.reconcile import Controller
from edgekube.lib.clock import Clock
from edgekube.lib.formats.decoding import MalformedData
from edgekube.lib.problems import Problem
from edgekube.lib.tasks import gather
from edgekube.server.health.check import Check
from edgekube.server.health.plan import (
    ZONE_LABEL,
    is_reboot_requested,
    plan_board,
    status_of,
    went_offline_together,
    with_usage,
)
from edgekube.server.health.usage import StatsSample, read_sample

BATCH_SECONDS = 1.0
"""Changes to a node's pods and statistics within this time are combined into one Board update."""
REBOOT_SECONDS = 110.0
"""The time for which a node may be down after a requested reboot, before that is a failure."""
EXPIRY_CHECK_SECONDS = 3600.0
BOARDS_PER_SECOND = 50
"""The maximum rate of Board updates from pod changes.

In a large fleet, these updates are delayed to keep to it.
"""


def _changes_host(pod: core_v1.Pod) -> bool:
    """Return whether a pod is changing its machine, which restarts the agent or reboots."""
    switched = find_condition(pod.status.conditions, SWITCHED)
    return is_carrier(pod.metadata) and switched is not None and switched.reason == TRIAL


def _zone_of(node: core_v1.Node) -> Iterable[str]:
    return filter(None, (node.metadata.labels.get(ZONE_LABEL),))


class BoardController:
    """Builds a Board (health summary) for each node from its Node, pods and statistics.

    The work queue keys are node names. `boards` is the cache of Boards, and `samples` holds the latest
    statistics of each node.
    """

    name = "boards"

    def __init__(self, informers: Informers, *, clock: Clock = time.time) -> None:
        self.boards: ObjectCache[Board] = ObjectCache()
        self.samples: dict[str, StatsSample] = {}
        self._clock = clock
        self._summaries: dict[str, bytes] = {}
        self._nodes = informers.of(NODES)
        self._pods = informers.of(PODS)
        self._pods_on = informers.index(PODS, node_of)
        self._nodes_by_zone = informers.index(NODES, _zone_of)
        self._planned: set[str] = set()
        """The names of the Boards that are up to date except for their metrics."""
        self._reboot_deadlines: dict[str, float] = {}
        self._offline_zones: set[str] = set()
        self._changed_zones: set[str] = set()
        self._controller: Controller[str] = Controller(self.name, self)
        self._controller.watch(self._nodes, self._node_changed)
        self._pods.subscribe(self._pod_changed)

    def checks(self) -> list[Check]:
        """Return the checks of the nodes. The metrics of healthy nodes trigger none."""
        troubled = Subset(self.boards, lambda board: bool(board.problems))
        no_nodes = Problem(reason="NoNodes", message="", subject=CLUSTER)
        return [
            Check(
                name="nodes",
                find=lambda: (each for board in troubled for each in board.problems),
                inputs=(troubled,),
            ),
            Check(name="fleet", find=lambda: () if len(self._nodes) else (no_nodes,), inputs=(self._nodes,)),
        ]

    def observe_summary(self, node: str, summary: bytes) -> None:
        """Store a node's JSON statistics and schedule an update of its Board (health summary)."""
        self._summaries[node] = summary
        delay = BATCH_SECONDS
        if len(self._nodes) > BOARDS_PER_SECOND:
            # Update all Boards together at the full second. For an idle server, a wakeup costs more than an
            # update.
            delay -= asyncio.get_running_loop().time() % BATCH_SECONDS
        self._controller.queue.add_after(node, delay)

    async def run(self) -> None:
        """Keep the Board (health summary) of each node up to date until canceled.

        `boards.synced` is set once every Node has been processed.
        """
        await self._nodes.synced.wait()
        await self._pods.synced.wait()
        if not len(self._controller.queue):
            self.boards.synced.set()
        await gather(self._controller.run(), self._expire_update_counts())

    async def _expire_update_counts(self) -> None:
        """Rebuild Boards periodically, because a count of security updates expires without any event."""
        while True:
            await asyncio.sleep(EXPIRY_CHECK_SECONDS)
            for board in self.boards:
                if board.package_lists_time:
                    self._planned.discard(board.metadata.name)
                    self._controller.queue.add(board.metadata.name)

    async def reconcile(self, name: str) -> float | None:
        """Rebuild the Board (health summary) of one node."""
        try:
            self._update_offline_zones()
            self._update(Key("", name))
        finally:
            if not len(self._controller.queue):
                self.boards.synced.set()
        return None

    def _update(self, key: Key) -> None:
        name = key.name
        node = self._nodes.get(key)
        before = self.boards.get(key)
        summary = self._summaries.pop(name, None)
        if before is not None and (node is None or node.metadata.uid != before.metadata.uid):
            self.samples.pop(name, None)
            self._reboot_deadlines.pop(name, None)
            self.boards.delete(key)
            before = None
        if node is None:
            return
        if summary is not None:
            now = asyncio.get_running_loop().time()
            with suppress(MalformedData):
                self.samples[name] = read_sample(
                    summary, self.samples.get(name), time=self._clock(), monotonic=now
                )
        is_zone_offline = node.metadata.labels.get(ZONE_LABEL) in self._offline_zones
        if before is not None and name in self._planned and (sample := self.samples.get(name)):
            self.boards.set(with_usage(before, node, sample=sample))
            return
        reboot_seconds = self._remaining_reboot_seconds(node)
        if reboot_seconds > 0:
            self._controller.queue.add_after(name, reboot_seconds)
        else:
            self._planned.add(name)
        board = plan_board(
            node,
            self._pods_on.of(name),
            sample=self.samples.get(name),
            before=before,
            now=self._clock(),
            is_zone_offline=is_zone_offline,
            is_rebooting=reboot_seconds > 0,
        )
        if board != before:
            self.boards.set(board)

    def _remaining_reboot_seconds(self, node: core_v1.Node) -> float:
        status = status_of(node)[0]
        is_changing = status != "Ready" and any(map(_changes_host, self._pods_on.of(node.metadata.name)))
        if not (is_reboot_requested(node) or is_changing) or status == "Ready":
            self._reboot_deadlines.pop(node.metadata.name, None)
            return 0.0
        now = asyncio.get_running_loop().time()
        return self._reboot_deadlines.setdefault(node.metadata.name, now + REBOOT_SECONDS) - now

    def _update_offline_zones(self) -> None:
        while self._changed_zones:
            zone = self._changed_zones.pop()
            nodes = self._nodes_by_zone.of(zone)
            if went_offline_together(nodes) != (zone in self._offline_zones):
                self._offline_zones ^= {zone}
                for node in nodes:
                    self._planned.discard(node.metadata.name)
                    self._controller.queue.add(node.metadata.name)

    def _node_changed(self, node: core_v1.Node) -> Iterable[str]:
        self._changed_zones.update(_zone_of(node))
        self._planned.discard(node.metadata.name)
        return (node.metadata.name,)

    def _pod_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        for name in {pod.spec.node_name for pod in (old, new) if pod is not None} - {""}:
            self._planned.discard(name)
            self._controller.queue.add_after(name, max(BATCH_SECONDS, len(self._nodes) / BOARDS_PER_SECOND))
