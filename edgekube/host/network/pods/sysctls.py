"""Sets the sysctls that the pod network needs on the node, its interfaces and each pod.

The settings are described in the kernel's ip-sysctl.rst. All calls block.
"""

from collections.abc import Mapping
from pathlib import Path

from edgekube.host.network import netns, sysctl
from edgekube.host.network.base import Attachment
from edgekube.host.network.pods import interfaces as pod_interfaces
from edgekube.host.network.vxlan import DEVICE

_POD_SYSCTLS = {
    # As in other container runtimes, any user in a pod may listen on port 80 and send pings.
    "net.ipv4.ip_unprivileged_port_start": "0",
    "net.ipv4.ping_group_range": "0 2147483647",
}
_NOT_INHERITED = {
    f"net.ipv4.conf.{interface}.{name}": "0"
    for interface in ("all", "eth0")
    for name in ("arp_ignore", "arp_filter", "rp_filter")
}
"""A new namespace copies these from the host, and they can make a pod ignore the node's ARP requests."""


def enable_forwarding(*, ipv6: bool) -> None:
    """Enable IP forwarding on the node, and disable ICMP redirects."""
    sysctl.write("net/ipv4/ip_forward", "1")
    # Redirects would use up the ICMP rate limit for a peer, so rejected connections would get no error.
    for interface in sysctl.children("net/ipv4/conf"):
        # An interface may be removed during this loop.
        sysctl.write(f"net/ipv4/conf/{interface}/send_redirects", "0", missing_ok=True)
    if not ipv6:
        return
    for interface in sysctl.children("net/ipv6/conf"):
        # With accept_ra=1, router advertisements are ignored once forwarding is on. With 2, they are still
        # accepted.
        path = f"net/ipv6/conf/{interface}/accept_ra"
        if sysctl.read(path) == "1":
            sysctl.write(path, "2", missing_ok=True)
    sysctl.write("net/ipv6/conf/all/forwarding", "1")


def restore_forwarding(*, ipv6: bool) -> None:
    """Enable IP forwarding again if another program, such as a firewall, has disabled it."""
    paths = ("net/ipv4/ip_forward", *(("net/ipv6/conf/all/forwarding",) if ipv6 else ()))
    if any(sysctl.read(path) == "0" for path in paths):
        enable_forwarding(ipv6=ipv6)


def without_forwarding() -> list[str]:
    """Return the names of the interfaces whose IPv4 packets are not forwarded."""
    names = sysctl.children("net/ipv4/conf")
    return [name for name in names if sysctl.read(f"net/ipv4/conf/{name}/forwarding") == "0"]


def configure_vxlan(*, ipv6: bool) -> None:
    """Set the sysctls of the VXLAN device."""
    # VXLAN packets are not authenticated.
    pod_interfaces.ignore_route_advertisements(DEVICE)
    if ipv6:
        sysctl.enable_ipv6(DEVICE)
    # Use loose mode (2), because routes can be asymmetric until the peer has programmed its routes.
    sysctl.write(f"net/ipv4/conf/{DEVICE}/rp_filter", "2", missing_ok=True)
    sysctl.enable_ipv4_forwarding(DEVICE)


def configure_pod(attachment: Attachment, sysctls: Mapping[str, str], *, is_new: bool) -> None:
    """Set the sysctls in a pod's network namespace, including those that the pod requests.

    Args:
        is_new: Whether the pod's interface is being configured for the first time.
    """
    desired = _POD_SYSCTLS | (_NOT_INHERITED if is_new else {})
    desired |= {name: value for name, value in sysctls.items() if sysctl.is_network(name)}

    def inside() -> None:
        if _has_ipv6(attachment):
            pod_interfaces.enable_ipv6_without_dad("eth0")
        for name, value in desired.items():
            sysctl.write(sysctl.path_of(name), value)

    netns.run_inside(Path(attachment.netns), inside)


def configure_host_end(attachment: Attachment, *, loopback: bool) -> None:
    """Set the sysctls on the host's end of a pod's veth pair.

    Args:
        loopback: Whether to allow traffic between the node's 127.0.0.0/8 and the pod.
    """
    if _has_ipv6(attachment):
        pod_interfaces.enable_ipv6_without_dad(attachment.interface)
        # The kernel needs a link-local address to resolve the pod's MAC address for a forwarded packet.
        sysctl.write(f"net/ipv6/conf/{attachment.interface}/addr_gen_mode", "0", missing_ok=True)
    pod_interfaces.ignore_route_advertisements(attachment.interface)
    # Drop packets with a spoofed source address, which could be used to bypass a NetworkPolicy.
    sysctl.write(f"net/ipv4/conf/{attachment.interface}/rp_filter", "1", missing_ok=True)
    sysctl.enable_ipv4_forwarding(attachment.interface)
    if loopback:
        pod_interfaces.allow_loopback_routing(attachment.interface)


def _has_ipv6(attachment: Attachment) -> bool:
    return any(":" in address for address in attachment.addresses)
