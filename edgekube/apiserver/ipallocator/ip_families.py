"""
IP families of dual-stack Services: defaults of ipFamilies and ipFamilyPolicy (KEP-563).

What the client leaves open follows from what it says: families from addresses, the policy from how
many there are; the rest is the cluster's primary family, and the other one where the policy wants two.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from edgekube.apiserver.ipallocator.cluster_ips import family_of
from edgekube.apiserver.registry.service_fields import HEADLESS
from edgekube.lib.json_types import JsonObject

DUAL_STACK = ("IPv4", "IPv6")
SINGLE = "SingleStack"
REQUIRE = "RequireDualStack"


@dataclass(frozen=True, slots=True)
class AllocationError:
    """An address or IP family that the cluster cannot provide; `field` names where it was asked for."""

    field: str
    message: str


def default_cluster_ips(spec: JsonObject, before: JsonObject | None) -> None:
    """Set clusterIPs from clusterIP, and what an update leaves out from the old spec `before`."""
    addresses = list(spec.get("clusterIPs") or ([spec["clusterIP"]] if spec.get("clusterIP") else ()))
    if before is not None and before.get("type") != "ExternalName":
        addresses = _carried(spec, before, addresses)
        if addresses:
            spec.setdefault("clusterIP", addresses[0])
    if addresses:
        spec["clusterIPs"] = addresses


def default_ip_families(spec: JsonObject, cluster: Sequence[str]) -> AllocationError | None:
    """Set ipFamilies and ipFamilyPolicy; `cluster` has its families, the primary first."""
    addresses = list(spec.get("clusterIPs") or ())
    families = list(spec.get("ipFamilies") or ())
    families += [family_of(address) for address in addresses[len(families) :] if address != HEADLESS]
    if addresses[:1] == [HEADLESS] and not spec.get("selector"):
        # Whoever fills its endpoints may have addresses of either family, also where the cluster has one.
        _finish(spec, families or [cluster[0]], spec.get("ipFamilyPolicy") or REQUIRE, DUAL_STACK)
        return None
    policy = spec.get("ipFamilyPolicy") or (REQUIRE if max(len(families), len(addresses)) > 1 else SINGLE)
    if policy == REQUIRE and len(cluster) == 1:
        message = f'Invalid value: "{policy}": this cluster is not configured for dual-stack services'
        return AllocationError("spec.ipFamilyPolicy", message)
    for index, family in enumerate(families):
        if family in DUAL_STACK and family not in cluster:
            return AllocationError(
                f"spec.ipFamilies[{index}]", f'Invalid value: "{family}": not configured on this cluster'
            )
    _finish(spec, families or [cluster[0]], policy, cluster)
    return None


def _finish(spec: JsonObject, families: list[str], policy: str, possible: Sequence[str]) -> None:
    if policy != SINGLE and len(families) == 1:
        families = [*families, *(family for family in possible if family not in families)]
    spec["ipFamilies"] = families
    spec["ipFamilyPolicy"] = policy


def _carried(spec: JsonObject, before: JsonObject, addresses: list[str]) -> list[str]:
    """Keep what an update leaves out; return its addresses. A change to SingleStack drops the second address."""
    had = list(before.get("clusterIPs") or ())
    for field in ("ipFamilyPolicy", "ipFamilies"):
        if not spec.get(field) and before.get(field):
            spec[field] = before[field]
    if spec.get("ipFamilyPolicy") == SINGLE:
        if before.get("ipFamilyPolicy") != SINGLE:
            # What the client changed itself, too, is for the validation to judge.
            if addresses == had:
                addresses = addresses[:1]
            if spec.get("ipFamilies") == before.get("ipFamilies"):
                spec["ipFamilies"] = (spec.get("ipFamilies") or [])[:1]
            spec["clusterIPs"] = addresses
    elif addresses and addresses == had[:1]:
        addresses = had
    return addresses
