"""
Equivalence cache: filter and score results per node, for pods that ask for the same.

Pods of one Deployment get the same results on every node, and a pod that is scheduled changes one node only:
its `version` says whether a result still holds. Only plug-ins marked `cacheable` are cached, which look at
nothing but the node and the fields in `equivalence_class` (KEP-5598 has the same idea).
"""

from collections import OrderedDict
from collections.abc import Sequence

import msgspec

from edgekube.api.edge.node_conditions import has_memory_limit
from edgekube.scheduler.node_info import NodeInfo, PodInfo, Snapshot
from edgekube.scheduler.plugins import FilterPlugin, Plugins, ScoreNormalization, ScorePlugin
from edgekube.scheduler.scores import NodeScore

MAX_CLASSES = 64
"""Equivalence classes cached at once; the least recently used are dropped."""

Rejection = tuple[FilterPlugin, Sequence[str]]
Evaluation = tuple[int, Rejection | None, float, tuple[float, ...]]
"""Node version, rejecting filter, sum of final scores, and scores that are still to be normalised."""


class EquivalenceCache:
    """Evaluators by equivalence class; one cache serves all profiles of a scheduler."""

    def __init__(self) -> None:
        self._shapes: OrderedDict[tuple[int, bytes], NodeEvaluator] = OrderedDict()
        self.evaluations = 0
        """Number of evaluations that were not cached."""

    def evaluator_for(self, pod: PodInfo, snapshot: Snapshot, plugins: Plugins) -> "NodeEvaluator":
        """Return the evaluator with the results cached for pods like this one."""
        key = (id(plugins), equivalence_class(pod))
        found = self._shapes.get(key)
        if found is None:
            found = self._shapes[key] = NodeEvaluator(pod, snapshot, plugins, self)
            if len(self._shapes) > MAX_CLASSES:
                self._shapes.popitem(last=False)
        else:
            self._shapes.move_to_end(key)
        if len(found.evaluations) > 2 * len(snapshot.nodes):
            # Nodes that are gone.
            found.evaluations.clear()
        return found


def equivalence_class(pod: PodInfo) -> bytes:
    """Return the fields of a pod that cacheable plug-ins may read, encoded."""
    spec = pod.pod.spec
    affinity = spec.affinity.node_affinity if spec.affinity else None
    names = (spec.node_name, [container.image for container in spec.containers])
    resources = (pod.requests, pod.score_requests, has_memory_limit(spec))
    return msgspec.msgpack.encode(
        (resources, pod.ports, spec.node_selector, affinity, spec.tolerations, names)
    )


class NodeEvaluator:
    """Runs the cacheable plug-ins on one node at a time; `pod` stands for its whole equivalence class."""

    def __init__(self, pod: PodInfo, snapshot: Snapshot, plugins: Plugins, memory: EquivalenceCache) -> None:
        self._memory = memory
        self.evaluations: dict[NodeInfo, Evaluation] = {}
        self.checks = [
            (row, check)
            for row in plugins.filters
            if row.cacheable and callable(check := row.make(pod, snapshot))
        ]
        self.uncached = Plugins(
            [row for row in plugins.filters if not row.cacheable],
            [row for row in plugins.scores if not row.cacheable],
        )
        """Plug-ins to run for every pod."""
        self._fixed: list[tuple[ScorePlugin, NodeScore]] = []
        self._open: list[NodeScore] = []
        self.relative: list[ScorePlugin] = []
        """Plug-ins of an evaluation's scores that are still to be normalised, in order."""
        for row in plugins.scores:
            measure = row.make(pod, snapshot) if row.cacheable else None
            if measure is None:
                continue
            if row.normalise is ScoreNormalization.NONE:
                self._fixed.append((row, measure))
            else:
                self._open.append(measure)
                self.relative.append(row)

    def evaluate(self, node: NodeInfo) -> Evaluation:
        """Run all cacheable filters and scores on a node and cache the result."""
        self._memory.evaluations += 1
        self.evaluations[node] = found = self._evaluate(node)
        return found

    def _evaluate(self, node: NodeInfo) -> Evaluation:
        for row, check in self.checks:
            if why := check(node):
                return node.version, (row, why), 0.0, ()
        points = sum([row.weight * measure(node) for row, measure in self._fixed])
        return node.version, None, points, tuple([measure(node) for measure in self._open])
