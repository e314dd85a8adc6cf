"""Determine which devices ResourceClaims assign to a container, and which they reserve for others.

The functions in this module do no I/O.
"""

from collections.abc import Mapping
from typing import NamedTuple

from edgekube.agent.kubelet.env.environment import ConfigError
from edgekube.api.edge.resource_claims import EXTENDED, ClaimedDevices, driver_resources, pod_resource_claims
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import ObjectCache


class ContainerClaims(NamedTuple):
    """The names of the devices that ResourceClaims assign to a container or withhold from it."""

    claimed: Mapping[str, str] = {}
    """The devices of the container's claims, keyed by stable name.

    The first is named after the pod's claim entry, and the next ones are `<name>.1`, `<name>.2` and so on.
    """
    preferred: tuple[str, ...] = ()
    """The devices allocated for the pod's resource limits.

    Any other free device is acceptable too, so that a camera can be replaced while the node is offline.
    """
    reserved: frozenset[str] = frozenset()
    """The devices allocated to other claims. They cannot be used for this container's limits."""
    admin_access: frozenset[str] = frozenset()
    """The devices in `claimed` that other containers may use at the same time."""
    requests: tuple[tuple[str, str], ...] = ()
    """The (claim UID, request name) pairs that the container uses. The name "" means all requests."""


NO_CLAIMS = ContainerClaims()


def reserved_claims(pod: core_v1.Pod, claims: ObjectCache[ClaimedDevices]) -> dict[str, ClaimedDevices]:
    """Return the claims that a pod needs to start, keyed by their names in the pod spec.

    Raises:
        ConfigError: A claim is not reserved for this pod on this node yet.
    """
    reserved = {}
    for entry, key in pod_resource_claims(pod).items():
        if entry == EXTENDED and not driver_resources(pod):
            continue
        claim = claims.get(key)
        if (
            claim is None
            or pod.metadata.uid not in claim.reserved_for
            or claim.node not in {"", pod.spec.node_name}
        ):
            raise ConfigError(
                f'resource claim "{entry}" is not reserved for this pod yet; '
                "only the scheduler allocates devices, "
                "so use a nodeSelector instead of spec.nodeName"
            )
        reserved[entry] = claim
    return reserved


def container_claims(
    pod: core_v1.Pod, container: core_v1.Container, *, claims: ObjectCache[ClaimedDevices]
) -> ContainerClaims:
    """Return the devices that the node's ResourceClaims assign to or withhold from a container.

    Args:
        claims: The node's cache of ResourceClaims, including those of other pods.

    Raises:
        ConfigError: One of the pod's claims is not reserved for it yet.
    """
    keys = pod_resource_claims(pod)
    claimed = dict[str, list[str]]()
    if not keys:
        return NO_CLAIMS
    pod_claims = reserved_claims(pod, claims)
    entries = container.resources.claims if container.resources else ()
    used = [(each.name, each.request) for each in entries if each.name in keys]
    used += [
        (EXTENDED, each.request_name)
        for each in driver_resources(pod)
        if each.container_name == container.name
    ]
    for entry, request in used:
        claimed.setdefault(entry, []).extend(
            name for name in pod_claims[entry].of_request(request) if "/" not in name
        )
    extended_key = keys.get(EXTENDED)
    return ContainerClaims(
        {
            f"{entry}.{index}" if index else entry: name
            for entry, names in claimed.items()
            for index, name in enumerate(names)
        },
        tuple(name for claim in claims if key_of(claim) == extended_key for _, name in claim.devices),
        frozenset(
            name
            for claim in claims
            if key_of(claim) != extended_key and claim.node == pod.spec.node_name
            for _, name in claim.devices
            if name not in claim.admin_access
        ),
        frozenset(name for claim in pod_claims.values() for name in claim.admin_access),
        tuple((pod_claims[entry].metadata.uid, request) for entry, request in used),
    )
