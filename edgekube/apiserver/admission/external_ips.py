"""
ServiceExternalIps: external IPs of Services only in ranges that an administrator allows.

Every node redirects connections to such an address, whoever has it (CVE-2020-8554): kube-apiserver's
DenyServiceExternalIPs, with exceptions. What a Service had before it may keep.
"""

from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address

from edgekube.apiserver.base.admission import Attributes


class ServiceExternalIps:
    """Refuses new external IPs outside of `allowed`; without any range all."""

    verbs = frozenset({"create", "update"})
    resources = frozenset({"services"})

    def __init__(self, allowed: Sequence[IPv4Network | IPv6Network] = ()) -> None:
        self._allowed = tuple(allowed)

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden for the first address that is not allowed."""
        before = attributes.old["spec"].get("externalIPs") or () if attributes.old else ()
        for index, text in enumerate(attributes.obj["spec"].get("externalIPs") or ()):
            if text not in before and not self._allows(text):
                ranges = ", ".join(map(str, self._allowed)) or "none"
                raise attributes.forbid(
                    "Use of external IPs is denied by admission control: "
                    f"spec.externalIPs[{index}]: {text} is in no range that the administrator allows ({ranges}); use a"
                    " Service of type LoadBalancer, or ask for the range: edgekube server --external-ip-cidr"
                )

    def _allows(self, text: str) -> bool:
        try:
            address = ip_address(text)
        except ValueError:
            # The validation of the object names it.
            return True
        return any(address in network for network in self._allowed)
