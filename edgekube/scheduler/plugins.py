"""
Tables of filter and score plug-ins, and the cluster events that may make an unschedulable pod schedulable.

Other packages add plug-ins through the entry-point group `edgekube.scheduler`: each entry point names a
FilterPlugin or a ScorePlugin.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from importlib.metadata import entry_points

from edgekube.scheduler import filters, inter_pod_affinity, pod_topology_spread, scores, volume_filters
from edgekube.scheduler.devices.claim_filter import dynamic_resources, first_available
from edgekube.scheduler.filters import PreFilter
from edgekube.scheduler.scores import PreScore

ENTRY_POINT_GROUP = "edgekube.scheduler"


class ClusterEvent(Enum):
    """Changes that may make an unschedulable pod schedulable (kube-scheduler's ClusterEvent)."""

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
    """
    A filter plug-in.

    `events`: changes that may make it accept a node it rejected. `unresolvable`: removing pods (preemption)
    would not help. `cluster_wide`: depends on the pods of all nodes, so preemption prepares it anew for each
    dry run. `cacheable`: never rejects all nodes at once, and reads nothing but the node and the pod's fields
    in `equivalence_cache.equivalence_class`.
    """

    name: str
    make: PreFilter
    events: frozenset[ClusterEvent]
    unresolvable: bool = field(default=True, kw_only=True)
    cluster_wide: bool = field(default=False, kw_only=True)
    cacheable: bool = field(default=False, kw_only=True)


class ScoreNormalization(Enum):
    """How raw scores become 0…100."""

    NONE = "none"
    HIGH = "the highest is best"
    LOW = "the lowest is best"


@dataclass(frozen=True, slots=True)
class ScorePlugin:
    """A score plug-in and its weight; `cacheable` as in FilterPlugin."""

    name: str
    make: PreScore
    weight: float
    normalise: ScoreNormalization = ScoreNormalization.NONE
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
    """Filter and score plug-ins of one scheduler profile."""

    filters: Sequence[FilterPlugin] = FILTERS
    scores: Sequence[ScorePlugin] = SCORES


def installed_plugins() -> Plugins:
    """Return the built-in plug-ins and those of other installed packages."""
    extra = [entry.load() for entry in entry_points(group=ENTRY_POINT_GROUP)]
    return Plugins(
        (*FILTERS, *(row for row in extra if isinstance(row, FilterPlugin))),
        (*SCORES, *(row for row in extra if isinstance(row, ScorePlugin))),
    )
