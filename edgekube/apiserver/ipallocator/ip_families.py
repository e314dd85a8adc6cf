"""Sets the defaults of `ipFamilies` and `ipFamilyPolicy` for dual-stack Services (KEP-563).

Omitted families are derived from the cluster IPs, and an omitted policy from the number of families.
Otherwise a Service gets the cluster's primary family, plus the other family if its policy calls for two.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from edgekube.apiserver.ipallocator.cluster_ips import family_of
from edgekube.apiserver.registry.service_fields import HEADLESS
from edgekube.lib.json_types import JsonObject

DUAL_STACK = ("IPv4", "IPv6")
SINGLE_STACK = "SingleStack"
REQUIRE_DUAL_STACK = "RequireDualStack"


@dataclass(frozen=True, slots=True)
class AllocationError:
    """An address or IP family that the cluster cannot provide, and the field that requests it."""

    field: str
    message: str


def default_cluster_ips(spec: JsonObject, before: JsonObject | None) -> None:
    """Fill in `clusterIP` and `clusterIPs` from each other and from the old spec.

    Args:
        spec: The Service's spec, which is modified in place.
        before: The old spec in an update, or None for a new Service.
    """
    addresses = list(spec.get("clusterIPs") or ([spec["clusterIP"]] if spec.get("clusterIP") else ()))
    if before is not None and before.get("type") != "ExternalName":
        addresses = _inherit_from_old_spec(spec, before, addresses)
        if addresses:
            spec.setdefault("clusterIP", addresses[0])
    if addresses:
        spec["clusterIPs"] = addresses


def default_ip_families(spec: JsonObject, cluster: Sequence[str]) -> AllocationError | None:
    """Fill in `ipFamilies` and `ipFamilyPolicy`.

    Args:
        spec: The Service's spec, which is modified in place.
        cluster: The cluster's IP families, with the primary family first.

    Returns:
        An error if the cluster cannot provide the requested families, or None on success.
    """
    addresses = list(spec.get("clusterIPs") or ())
    families = list(spec.get("ipFamilies") or ())
    families += [family_of(address) for address in addresses[len(families) :] if address != HEADLESS]
    if addresses[:1] == [HEADLESS] and not spec.get("selector"):
        # Manually managed endpoints may use either family, even in a single-stack cluster.
        _set_families(
            spec, families or [cluster[0]], spec.get("ipFamilyPolicy") or REQUIRE_DUAL_STACK, DUAL_STACK
        )
        return None
    policy = spec.get("ipFamilyPolicy") or (
        REQUIRE_DUAL_STACK if max(len(families), len(addresses)) > 1 else SINGLE_STACK
    )
    if policy == REQUIRE_DUAL_STACK and len(cluster) == 1:
        message = f'Invalid value: "{policy}": this cluster is not configured for dual-stack services'
        return AllocationError("spec.ipFamilyPolicy", message)
    for index, family in enumerate(families):
        if family in DUAL_STACK and family not in cluster:
            return AllocationError(
                f"spec.ipFamilies[{index}]", f'Invalid value: "{family}": not configured on this cluster'
            )
    _set_families(spec, families or [cluster[0]], policy, cluster)
    return None


def _set_families(spec: JsonObject, families: list[str], policy: str, possible: Sequence[str]) -> None:
    if policy != SINGLE_STACK and len(families) == 1:
        families = [*families, *(family for family in possible if family not in families)]
    spec["ipFamilies"] = families
    spec["ipFamilyPolicy"] = policy


def _inherit_from_old_spec(spec: JsonObject, before: JsonObject, addresses: list[str]) -> list[str]:
    """Copy the IP family fields that a Service update omits from the old spec.

    Returns:
        The Service's cluster IPs. If the policy changes to SingleStack, the second address is dropped.
    """
    previous = list(before.get("clusterIPs") or ())
    for field in ("ipFamilyPolicy", "ipFamilies"):
        if not spec.get(field) and before.get(field):
            spec[field] = before[field]
    if spec.get("ipFamilyPolicy") == SINGLE_STACK:
        if before.get("ipFamilyPolicy") != SINGLE_STACK:
            # Trim only the fields that the client left unchanged. Validation checks the others.
            if addresses == previous:
                addresses = addresses[:1]
            if spec.get("ipFamilies") == before.get("ipFamilies"):
                spec["ipFamilies"] = (spec.get("ipFamilies") or [])[:1]
            spec["clusterIPs"] = addresses
    elif addresses and addresses == previous[:1]:
        addresses = previous
    return addresses
