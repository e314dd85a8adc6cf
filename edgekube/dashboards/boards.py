"""BoardController: keeps a Board for every Node in a cache, which all dashboards read. Keys are node names."""

import asyncio
import time
from collections.abc import Iterable
from contextlib import suppress

from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.api.kinds.edgekube_v1 import Board
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.control.index import node_of
from edgekube.control.informer import Informers
from edgekube.control.object_cache import ObjectCache
from edgekube.control.reconcile import Controller
from edgekube.dashboards.plan import PLACE, is_cut_off, plan_board, with_usage
from edgekube.dashboards.usage import StatsSample, read_sample
from edgekube.lib.clock import Clock
from edgekube.lib.formats.decoding import MalformedData

GATHER_SECONDS = 1.0
"""Changes of a node's pods and statistics within this time cost one new Board."""
BOARDS_PER_SECOND = 50
"""In a large fleet changes of pods wait longer, so that a rollout makes no more than that."""


def _place_of(node: core_v1.Node) -> Iterable[str]:
    return filter(None, (node.metadata.labels.get(PLACE),))


class BoardController:
    """Fills `boards`, and `samples` with the newest statistics of each."""

    name = "boards"

    def __init__(self, informers: Informers, *, clock: Clock = time.time) -> None:
        self.boards: ObjectCache[Board] = ObjectCache()
        self.samples: dict[str, StatsSample] = {}
        self._clock = clock
        self._summaries: dict[str, bytes] = {}
        self._nodes = informers.of(NODES)
        self._pods = informers.of(PODS)
        self._pods_on = informers.index(PODS, node_of)
        self._nodes_at = informers.index(NODES, _place_of)
        self._planned: set[str] = set()
        """Boards that lack nothing but newer figures."""
        self._cut_off: set[str] = set()
        self._changed_places: set[str] = set()
        self._controller: Controller[str] = Controller(self.name, self)
        self._controller.watch(self._nodes, self._node_changed)
        self._pods.subscribe(self._pod_changed)

    def observe_summary(self, node: str, summary: bytes) -> None:
        """Take a node's statistics summary (JSON)."""
        self._summaries[node] = summary
        delay = GATHER_SECONDS
        if len(self._nodes) > BOARDS_PER_SECOND:
            # At the full second, with the others: waking up costs an idle server more than a Board.
            delay -= asyncio.get_running_loop().time() % GATHER_SECONDS
        self._controller.queue.add_after(node, delay)

    async def run(self) -> None:
        """Work until cancelled; `boards.synced` is set once every Node was looked at."""
        await self._nodes.synced.wait()
        await self._pods.synced.wait()
        if not len(self._controller.queue):
            self.boards.synced.set()
        await self._controller.run()

    async def reconcile(self, name: str) -> float | None:
        """Make the Board of a node anew."""
        try:
            self._review_places()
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
        cut_off = node.metadata.labels.get(PLACE) in self._cut_off
        if before is not None and name in self._planned and (sample := self.samples.get(name)):
            self.boards.set(with_usage(before, node, sample=sample))
            return
        self._planned.add(name)
        board = plan_board(
            node, self._pods_on.of(name), sample=self.samples.get(name), before=before, cut_off=cut_off
        )
        if board != before:
            self.boards.set(board)

    def _review_places(self) -> None:
        while self._changed_places:
            place = self._changed_places.pop()
            nodes = self._nodes_at.of(place)
            if is_cut_off(nodes) != (place in self._cut_off):
                self._cut_off ^= {place}
                for node in nodes:
                    self._planned.discard(node.metadata.name)
                    self._controller.queue.add(node.metadata.name)

    def _node_changed(self, node: core_v1.Node) -> Iterable[str]:
        self._changed_places.update(_place_of(node))
        self._planned.discard(node.metadata.name)
        return (node.metadata.name,)

    def _pod_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        for name in {pod.spec.node_name for pod in (old, new) if pod is not None} - {""}:
            self._planned.discard(name)
            self._controller.queue.add_after(name, max(GATHER_SECONDS, len(self._nodes) / BOARDS_PER_SECOND))
