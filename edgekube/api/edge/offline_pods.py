"""Questions about pods whose board is, or may be, cut off from the server. Pure."""

from edgekube.api.edge.offline_policy import CUT_OFF, STOP, WHEN_CUT_OFF
from edgekube.api.helpers.node_affinity import required_node_affinity
from edgekube.api.helpers.node_labels import HOSTNAME
from edgekube.api.helpers.taints import NO_EXECUTE, NOT_READY, UNREACHABLE, tolerates
from edgekube.api.types import core_v1

ABSENCE_TAINTS = (UNREACHABLE, NOT_READY)
MIN_LEASE_SECONDS = 10
DEFAULT_LEASE_SECONDS = 300
MAX_LEASE_SECONDS = 365 * 86400
PROMPT_BOARDS = 100
SECONDS_PER_BOARD = 0.15


def reconnect_allowance(boards: int) -> float:
    """Return the extra seconds that a fleet has to connect all at once: the broker does one handshake at a time."""
    return max(0, boards - PROMPT_BOARDS) * SECONDS_PER_BOARD


def stops_when_cut_off(pod: core_v1.Pod) -> bool:
    """Tell whether a pod may only run while the server renews its lease."""
    return pod.metadata.annotations.get(WHEN_CUT_OFF) == STOP


def lease_seconds(pod: core_v1.Pod) -> float:
    """Return how long after its last renewal such a pod has certainly ended: its shortest tolerationSeconds."""
    taints = [core_v1.Taint(key=key, effect=NO_EXECUTE) for key in ABSENCE_TAINTS]
    limits = [
        each.toleration_seconds
        for each in pod.spec.tolerations
        if each.toleration_seconds is not None and any(tolerates(each, taint) for taint in taints)
    ]
    return min(max(min(limits, default=DEFAULT_LEASE_SECONDS), MIN_LEASE_SECONDS), MAX_LEASE_SECONDS)


def cut_off_reason(pod: core_v1.Pod) -> str:
    """Return the reason of the pod's CutOff condition; "" if it has none."""
    for each in pod.status.conditions:
        if each.type == CUT_OFF:
            return each.reason
    return ""


def pinned_node(template: core_v1.PodSpec) -> str:
    """Return the one node that pods of a template can run on; "" if it names none."""
    return template.node_name or selected_node(template)


def selected_node(spec: core_v1.PodSpec) -> str:
    """Return the one node that nodeSelector or required node affinity name; else ""."""
    if name := spec.node_selector.get(HOSTNAME):
        return name
    required = required_node_affinity(spec)
    names = {_named_node(term) for term in required.node_selector_terms} if required else set()
    return names.pop() if len(names) == 1 else ""


def _named_node(term: core_v1.NodeSelectorTerm) -> str:
    for each in (*term.match_fields, *(each for each in term.match_expressions if each.key == HOSTNAME)):
        if each.operator == "In" and len(each.values) == 1:
            return each.values[0]
    return ""
