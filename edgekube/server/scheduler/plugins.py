"""List the filter and score plugins, and the events that trigger a scheduling retry.

Other packages add plugins through the entry point group `edgekube.scheduler`. Each entry point names a
FilterPlugin or a ScorePlugin.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from importlib.metadata import entry_points

from edgekube.server.scheduler import filters, inter_pod_affinity, pod_topology_spread, scores, volume_filters
from edgekube.server.scheduler.devices.claim_filter import dynamic_resources, first_available
from edgekube.server.scheduler.filters import PreFilter
from edgekube.server.scheduler.scores import PreScore

ENTRY_POINT_GROUP = "edgekube.scheduler"


class ClusterEvent(Enum):
    """A change that may make an unschedulable pod schedulable, as in kube-scheduler."""

    POD_ADDED = "pod added"
    POD_GONE = "pod gone"
    POD_LABELS = "pod labels changed"
    NODE_ADDED = "node added"
    NODE_RESOURCES = "node resources changed"
    NODE_LABELS = "node labels changed"
    NODE_TAINTS = "node taints changed"
    STORAGE = "a claim, volume or storage class changed"
    DEVICES = "a resource claim, resource slice or device class changed"


@dataclass(frozen=True, slots=True)
class FilterPlugin:
    """The definition of a filter plugin.

    Attributes:
        make: The PreFilter that creates the node filter for a pod.
        events: The changes after which the plugin may accept a node that it rejected.
        unresolvable: True if preemption cannot make a rejected node feasible.
        cluster_wide: True if the result depends on the pods of all nodes. Preemption then runs the PreFilter
            again for each dry run.
        cacheable: True if the plugin never returns PreFilterRejected, and reads only the node and the pod
            fields in `equivalence_cache.equivalence_class`.
    """

    name: str
    make: PreFilter
    events: frozenset[ClusterEvent]
    unresolvable: bool = field(default=True, kw_only=True)
    cluster_wide: bool = field(default=False, kw_only=True)
    cacheable: bool = field(default=False, kw_only=True)


class ScoreNormalization(Enum):
    """The method for scaling a plugin's raw scores to the range 0 to 100."""

    NONE = "none"
    HIGH = "the highest is best"
    LOW = "the lowest is best"


@dataclass(frozen=True, slots=True)
class ScorePlugin:
    """The definition of a score plugin.

    If `cacheable` is true, a node's score is reused for pods with identical requirements. See FilterPlugin
    for the conditions.
    """

    name: str
    make: PreScore
    weight: float
    normalization: ScoreNormalization = ScoreNormalization.NONE
    cacheable: bool = field(default=False, kw_only=True)


_ADDED = frozenset({ClusterEvent.NODE_ADDED})
_PODS = frozenset(
    {
        ClusterEvent.NODE_ADDED,
        ClusterEvent.NODE_LABELS,
        ClusterEvent.POD_ADDED,
        ClusterEvent.POD_GONE,
        ClusterEvent.POD_LABELS,
    }
)

FILTERS: tuple[FilterPlugin, ...] = (
    FilterPlugin(
        "NodeUnschedulable", filters.node_unschedulable, _ADDED | {ClusterEvent.NODE_TAINTS}, cacheable=True
    ),
    FilterPlugin("NodeName", filters.node_name, _ADDED, cacheable=True),
    FilterPlugin(
        "TaintToleration", filters.taint_toleration, _ADDED | {ClusterEvent.NODE_TAINTS}, cacheable=True
    ),
    FilterPlugin("NodeAffinity", filters.node_affinity, _ADDED | {ClusterEvent.NODE_LABELS}, cacheable=True),
    FilterPlugin(
        "MemoryCgroup", filters.memory_cgroup, _ADDED | {ClusterEvent.NODE_RESOURCES}, cacheable=True
    ),
    FilterPlugin("NodeDeclaredFeatures", filters.declared_features, _ADDED | {ClusterEvent.NODE_RESOURCES}),
    FilterPlugin(
        "NodePorts", filters.node_ports, _ADDED | {ClusterEvent.POD_GONE}, unresolvable=False, cacheable=True
    ),
    FilterPlugin(
        "NodeResourcesFit",
        filters.resources_fit,
        _ADDED | {ClusterEvent.POD_GONE, ClusterEvent.NODE_RESOURCES},
        unresolvable=False,
        cacheable=True,
    ),
    FilterPlugin(
        "VolumeRestrictions",
        volume_filters.volume_restrictions,
        _ADDED | {ClusterEvent.POD_GONE},
        unresolvable=False,
    ),
    FilterPlugin(
        "VolumeBinding",
        volume_filters.volume_binding,
        _ADDED | {ClusterEvent.NODE_LABELS, ClusterEvent.STORAGE},
    ),
    FilterPlugin(
        "VolumeZone", volume_filters.volume_zone, _ADDED | {ClusterEvent.NODE_LABELS, ClusterEvent.STORAGE}
    ),
    FilterPlugin(
        "PodTopologySpread",
        pod_topology_spread.topology_spread,
        _PODS | {ClusterEvent.NODE_TAINTS},
        unresolvable=False,
        cluster_wide=True,
    ),
    FilterPlugin(
        "InterPodAffinity",
        inter_pod_affinity.inter_pod_affinity,
        _PODS,
        unresolvable=False,
        cluster_wide=True,
    ),
    FilterPlugin("DynamicResources", dynamic_resources, _ADDED | {ClusterEvent.DEVICES}, unresolvable=False),
)

SCORES: tuple[ScorePlugin, ...] = (
    ScorePlugin("LeastAllocated", scores.least_allocated, 1, cacheable=True),
    ScorePlugin("BalancedAllocation", scores.balanced_allocation, 1, cacheable=True),
    ScorePlugin("TaintToleration", scores.taint_toleration, 3, ScoreNormalization.LOW, cacheable=True),
    ScorePlugin("NodeAffinity", scores.node_affinity, 2, ScoreNormalization.HIGH, cacheable=True),
    ScorePlugin("InterPodAffinity", inter_pod_affinity.inter_pod_affinity_score, 2, ScoreNormalization.HIGH),
    ScorePlugin("PodTopologySpread", pod_topology_spread.spread_score, 2, ScoreNormalization.LOW),
    ScorePlugin("DynamicResources", first_available, 2, ScoreNormalization.LOW),
    ScorePlugin("ImageLocality", scores.image_locality, 1),
    ScorePlugin("BoardHealth", scores.board_health, 3, cacheable=True),
)


@dataclass(frozen=True, slots=True)
class Plugins:
    """The filter and score plugins of one scheduler profile."""

    filters: Sequence[FilterPlugin] = FILTERS
    scores: Sequence[ScorePlugin] = SCORES


def installed_plugins() -> Plugins:
    """Return the built-in plugins and those registered by other installed packages."""
    extra = [entry.load() for entry in entry_points(group=ENTRY_POINT_GROUP)]
    return Plugins(
        (*FILTERS, *(plugin for plugin in extra if isinstance(plugin, FilterPlugin))),
        (*SCORES, *(plugin for plugin in extra if isinstance(plugin, ScorePlugin))),
    )
