"""Decides which labels a node may set on its own Node object.

See "NodeRestriction" in the Kubernetes documentation, and pkg/kubelet/apis/well_known_labels.go. The
functions in this module do no I/O.
"""

from collections.abc import Mapping

CONTROL_PLANE_LABELS = ("node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master")
"""The labels of a Node that runs on a server's machine. A node cannot set or remove them."""
HOSTNAME = "kubernetes.io/hostname"
ZONE = "topology.kubernetes.io/zone"
"""The label that names a node's site. A node cannot set it, because it selects the Secrets of that site."""
ZONE_LABELS = (ZONE, "failure-domain.beta.kubernetes.io/zone")
"""The zone label and its deprecated form, which a cloud controller copies to the zone label of any node."""
INSTANCE_LABELS = (
    "beta.kubernetes.io/instance-type",
    "node.kubernetes.io/instance-type",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/region",
)
"""The other labels that a cloud controller sets on its instances."""
AGENT_LABELS = "edgekube.io/agent-labels"
"""The annotation that lists the labels that the agent has set.

A listed label is removed when the agent no longer reports it.
"""
RESTRICTED_DOMAIN = "node-restriction.kubernetes.io"
"""Only administrators may set labels in this domain."""
RESERVED_DOMAINS = ("kubernetes.io", "k8s.io")
KUBELET_DOMAINS = ("kubelet.kubernetes.io", "node.kubernetes.io")
KUBELET_LABELS = frozenset(
    {
        HOSTNAME,
        "kubernetes.io/os",
        "kubernetes.io/arch",
        "beta.kubernetes.io/os",
        "beta.kubernetes.io/arch",
        *ZONE_LABELS,
        *INSTANCE_LABELS,
    }
)


def forbidden_labels(new: Mapping[str, str], old: Mapping[str, str]) -> list[str]:
    """Return the sorted keys of the added, changed or removed labels that a node may not modify."""
    changed = (label for label in {*new, *old} if new.get(label) != old.get(label))
    return sorted(label for label in changed if not _allowed(label))


def _allowed(label: str) -> bool:
    domain = label.rpartition("/")[0]
    if _is_in_domain(domain, RESTRICTED_DOMAIN):
        return False
    if not any(_is_in_domain(domain, root) for root in RESERVED_DOMAINS):
        return True
    return label in KUBELET_LABELS or any(_is_in_domain(domain, root) for root in KUBELET_DOMAINS)


def _is_in_domain(domain: str, root: str) -> bool:
    return domain == root or domain.endswith(f".{root}")
