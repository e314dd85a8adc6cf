"""The Node fields that edgekube shares with a vendor's cloud controller manager (k8s.io/cloud-provider).

A node is an *instance* after that controller has set its provider ID, which a node cannot do itself. Every
other node is treated as a board. The functions in this module do no I/O.
"""

from edgekube.api.types import core_v1

UNINITIALIZED_TAINT = core_v1.Taint(
    key="node.cloudprovider.kubernetes.io/uninitialized", value="true", effect="NoSchedule"
)
"""The taint that makes the cloud controller initialize a node. The controller then removes it."""
PROVIDED_IP_ANNOTATION = "alpha.kubernetes.io/provided-node-ip"
"""The addresses that the agent uses, separated by commas. The controller selects them as InternalIP."""
EXCLUDE_LABEL = "node.kubernetes.io/exclude-from-external-load-balancers"
OUTSIDE_CLOUD = "outside-cloud"
"""The value of `EXCLUDE_LABEL` that the server sets on boards. The built-in load balancer ignores it."""
_BUILT_IN_PROVIDERS = ("edge://", "libcloud://")
_FALSE_VALUES = frozenset({"0", "f", "false"})
"""The values of `EXCLUDE_LABEL`, in lowercase, with which the cloud controller still uses a node."""


def is_instance(provider_id: str) -> bool:
    """Return whether a Node's provider ID comes from a vendor's cloud controller."""
    return bool(provider_id) and not provider_id.startswith(_BUILT_IN_PROVIDERS)


def is_uninitialized(node: core_v1.Node) -> bool:
    """Return whether a node is waiting for the cloud controller."""
    return any(taint.key == UNINITIALIZED_TAINT.key for taint in node.spec.taints)


def plan_exclusion(current: str | None, *, is_outside_cloud: bool) -> str | None:
    """Return the value that `EXCLUDE_LABEL` must have, or None for no label. An owner's exclusion is kept."""
    if is_outside_cloud:
        return OUTSIDE_CLOUD if current is None or current.lower() in _FALSE_VALUES else current
    return None if current == OUTSIDE_CLOUD else current
