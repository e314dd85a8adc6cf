"""The devices that ResourceClaims give to a container, and those that they keep from it. Pure."""

from collections.abc import Mapping
from typing import NamedTuple

from edgekube.api.edge.resource_claims import EXTENDED, ClaimedDevices, driver_resources, pod_resource_claims
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.control.object_cache import ObjectCache
from edgekube.node.env.environment import ConfigError


class ContainerClaims(NamedTuple):
    """Names of devices."""

    claimed: Mapping[str, str] = {}
    """Of the claims that the container names, by their stable names: the pod's name for the claim, then `<name>.1` …"""
    preferred: tuple[str, ...] = ()
    """Allocated for the pod's limits. Another free one will do, so that a camera can be exchanged without the server."""
    reserved: frozenset[str] = frozenset()
    """Allocated to any other claim: not for its limits."""
    admin_access: frozenset[str] = frozenset()
    """Those of `claimed` that others may have, too."""
    requests: tuple[tuple[str, str], ...] = ()
    """UIDs of the claims that it uses, each with a request's name; "" for all requests."""


NO_CLAIMS = ContainerClaims()


def reserved_claims(pod: core_v1.Pod, claims: ObjectCache[ClaimedDevices]) -> dict[str, ClaimedDevices]:
    """Return the claims without which a pod must not start, by its names for them; raises ConfigError."""
    found = {}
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
                f'resource claim "{entry}" is not reserved for this pod yet; only the scheduler allocates devices, '
                "so use a nodeSelector instead of spec.nodeName"
            )
        found[entry] = claim
    return found


def container_claims(
    pod: core_v1.Pod, container: core_v1.Container, *, claims: ObjectCache[ClaimedDevices]
) -> ContainerClaims:
    """Return what the node's claims mean for a container; raises ConfigError while one of its pod's is not ready."""
    keys = pod_resource_claims(pod)
    claimed = dict[str, list[str]]()
    if not keys:
        return NO_CLAIMS
    ours = reserved_claims(pod, claims)
    used = [(each.name, each.request) for each in container.resources.claims] if container.resources else []
    used += [
        (EXTENDED, each.request_name)
        for each in driver_resources(pod)
        if each.container_name == container.name
    ]
    for entry, wanted in used:
        claimed.setdefault(entry, []).extend(
            name for name in ours[entry].of_request(wanted) if "/" not in name
        )
    own = keys.get(EXTENDED)
    return ContainerClaims(
        {
            f"{entry}.{at}" if at else entry: name
            for entry, names in claimed.items()
            for at, name in enumerate(names)
        },
        tuple(name for claim in claims if key_of(claim) == own for _, name in claim.devices),
        frozenset(
            name
            for claim in claims
            if key_of(claim) != own and claim.node == pod.spec.node_name
            for _, name in claim.devices
            if name not in claim.admin_access
        ),
        frozenset(name for claim in ours.values() for name in claim.admin_access),
        tuple((ours[entry].metadata.uid, wanted) for entry, wanted in used),
    )
