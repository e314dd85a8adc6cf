"""The devices that ResourceClaims give to a container, and those that they keep from it. Pure."""

from collections.abc import Mapping
from typing import NamedTuple

from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.control.object_cache import ObjectCache
from edgekube.control.resource_claims import EXTENDED, ClaimedDevices, pod_resource_claims
from edgekube.node.env.environment import ConfigError


class ContainerClaims(NamedTuple):
    """Names of devices."""

    claimed: Mapping[str, str] = {}
    """Of the claims that the container names, by their stable names: the pod's name for the claim, then `<name>.1` …"""
    preferred: tuple[str, ...] = ()
    """Allocated for the pod's limits. Another free one will do, so that a camera can be exchanged without the server."""
    reserved: frozenset[str] = frozenset()
    """Allocated to any other claim: not for its limits."""


NO_CLAIMS = ContainerClaims()


def container_claims(
    pod: core_v1.Pod, container: core_v1.Container, *, claims: ObjectCache[ClaimedDevices]
) -> ContainerClaims:
    """Return what the node's claims mean for a container; raises ConfigError while one of its own is not ready."""
    keys, claimed = pod_resource_claims(pod), dict[str, list[str]]()
    if not keys:
        return NO_CLAIMS
    for used in container.resources.claims if container.resources else ():
        claim = claims.get(keys[used.name]) if used.name in keys else None
        if (
            claim is None
            or pod.metadata.uid not in claim.reserved_for
            or claim.node not in {"", pod.spec.node_name}
        ):
            raise ConfigError(
                f'resource claim "{used.name}" is not reserved for this pod yet; only the scheduler does that, '
                "so use a nodeSelector instead of spec.nodeName"
            )
        named = [name for request, name in claim.devices if used.request in {"", request.partition("/")[0]}]
        claimed.setdefault(used.name, []).extend(named)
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
        ),
    )
