"""Cache filter and score results per node for pods with identical requirements.

The pods of one Deployment get the same results on every node, and scheduling a pod changes only one node. A
node's `version` shows whether a cached result is still valid. Only plugins marked `cacheable` are cached.
They read nothing but the node and the pod fields in `equivalence_class`. KEP-5598 uses the same idea.
"""

from collections import OrderedDict
from collections.abc import Sequence

import msgspec

from edgekube.api.edge.node_conditions import has_memory_limit
from edgekube.server.scheduler.node_info import NodeInfo, PodInfo, Snapshot
from edgekube.server.scheduler.plugins import FilterPlugin, Plugins, ScoreNormalization, ScorePlugin
from edgekube.server.scheduler.scores import NodeScore

MAX_CLASSES = 64
"""The maximum number of cached equivalence classes. The least recently used one is dropped."""

Rejection = tuple[FilterPlugin, Sequence[str]]
Evaluation = tuple[int, Rejection | None, float, tuple[float, ...]]
"""The node version, the rejection if any, the sum of the final scores, and the scores that still need
normalizing.
"""


class EquivalenceCache:
    """An LRU cache of filter and score results for each group of pods with identical requirements.

    All scheduler profiles share the cache.
    """

    def __init__(self) -> None:
        self._evaluators: OrderedDict[tuple[int, bytes], NodeEvaluator] = OrderedDict()
        self.evaluations = 0
        """The number of evaluations that missed the cache."""

    def evaluator_for(self, pod: PodInfo, snapshot: Snapshot, plugins: Plugins) -> "NodeEvaluator":
        """Return the evaluator that caches the results for pods with the same requirements as `pod`.

        Args:
            pod: The pod to schedule.
            snapshot: The current cluster state.
            plugins: The plugins of the pod's scheduler profile.
        """
        key = (id(plugins), equivalence_class(pod))
        found = self._evaluators.get(key)
        if found is None:
            found = self._evaluators[key] = NodeEvaluator(pod, snapshot, plugins, self)
            if len(self._evaluators) > MAX_CLASSES:
                self._evaluators.popitem(last=False)
        else:
            self._evaluators.move_to_end(key)
        if len(found.evaluations) > 2 * len(snapshot.nodes):
            # Drop the results for nodes that no longer exist.
            found.evaluations.clear()
        return found


def equivalence_class(pod: PodInfo) -> bytes:
    """Return a cache key that is equal for pods with identical scheduling requirements.

    The key encodes the only pod fields that plugins with cached results may read.
    """
    spec = pod.pod.spec
    affinity = spec.affinity.node_affinity if spec.affinity else None
    names = (spec.node_name, [container.image for container in spec.containers])
    resources = (pod.requests, pod.score_requests, has_memory_limit(spec))
    # Unlike msgpack, JSON can encode amounts of more than 64 bits, such as 1e30 CPUs in millicores.
    return msgspec.json.encode((resources, pod.ports, spec.node_selector, affinity, spec.tolerations, names))


class NodeEvaluator:
    """Runs filter and score plugins on nodes, and caches the results.

    One instance serves all pods with identical scheduling requirements. It runs only the plugins that are
    marked `cacheable`.
    """

    def __init__(self, pod: PodInfo, snapshot: Snapshot, plugins: Plugins, cache: EquivalenceCache) -> None:
        self._cache = cache
        self.evaluations: dict[NodeInfo, Evaluation] = {}
        self.checks = [
            (plugin, check)
            for plugin in plugins.filters
            if plugin.cacheable and callable(check := plugin.make(pod, snapshot))
        ]
        self.uncached = Plugins(
            [plugin for plugin in plugins.filters if not plugin.cacheable],
            [plugin for plugin in plugins.scores if not plugin.cacheable],
        )
        """The plugins that cannot be cached and must run for every pod."""
        self._fixed: list[tuple[ScorePlugin, NodeScore]] = []
        self._unnormalized: list[NodeScore] = []
        self.relative: list[ScorePlugin] = []
        """The plugins whose scores still need normalizing, in the order of an Evaluation's scores."""
        for plugin in plugins.scores:
            measure = plugin.make(pod, snapshot) if plugin.cacheable else None
            if measure is None:
                continue
            if plugin.normalization is ScoreNormalization.NONE:
                self._fixed.append((plugin, measure))
            else:
                self._unnormalized.append(measure)
                self.relative.append(plugin)

    def evaluate(self, node: NodeInfo) -> Evaluation:
        """Run the filter and score plugins marked `cacheable` on a node, and cache the result."""
        self._cache.evaluations += 1
        self.evaluations[node] = found = self._evaluate(node)
        return found

    def _evaluate(self, node: NodeInfo) -> Evaluation:
        for plugin, check in self.checks:
            if reasons := check(node):
                return node.version, (plugin, reasons), 0.0, ()
        points = sum([plugin.weight * measure(node) for plugin, measure in self._fixed])
        return node.version, None, points, tuple([measure(node) for measure in self._unnormalized])
