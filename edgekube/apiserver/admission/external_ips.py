"""Restricts the external IPs of Services to the CIDRs that an administrator allows.

Every node redirects connections to an external IP, regardless of which host owns the address (CVE-2020-8554).
This plugin works like kube-apiserver's DenyServiceExternalIPs, with an allowlist. A Service may keep the
addresses that it already has.
"""

from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address

from edgekube.apiserver.base.admission import Attributes


class ServiceExternalIps:
    """Rejects new `externalIPs` of a Service that are outside the CIDRs in `allowed`.

    If `allowed` is empty, all new external IPs are rejected.
    """

    verbs = frozenset({"create", "update"})
    resources = frozenset({"services"})

    def __init__(self, allowed: Sequence[IPv4Network | IPv6Network] = ()) -> None:
        self._allowed = tuple(allowed)

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden if the Service has a new external IP outside the allowed CIDRs."""
        before = attributes.old["spec"].get("externalIPs") or () if attributes.old else ()
        for index, text in enumerate(attributes.obj["spec"].get("externalIPs") or ()):
            if text not in before and not self._allows(text):
                cidrs = ", ".join(map(str, self._allowed)) or "none"
                raise attributes.forbid(
                    "Use of external IPs is denied by admission control: "
                    f"spec.externalIPs[{index}]: {text} is not in an allowed CIDR ({cidrs}). Use "
                    "a Service of type LoadBalancer, or ask an administrator to allow the CIDR "
                    "with edgekube config set external-ip-cidr=CIDR"
                )

    def _allows(self, text: str) -> bool:
        try:
            address = ip_address(text)
        except ValueError:
            # Object validation reports the malformed address.
            return True
        return any(address in network for network in self._allowed)
