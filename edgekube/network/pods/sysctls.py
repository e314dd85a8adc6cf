"""Sysctls that the pod network needs, of the node, its devices and each pod (ip-sysctl.rst). All calls block."""

from collections.abc import Mapping
from pathlib import Path

from edgekube.network import netns, sysctl
from edgekube.network.base import Attachment
from edgekube.network.pods import interfaces as pod_interfaces
from edgekube.network.vxlan import DEVICE

_POD_SYSCTLS = {
    # What other runtimes give a pod: any user may listen on port 80 and send pings.
    "net.ipv4.ip_unprivileged_port_start": "0",
    "net.ipv4.ping_group_range": "0 2147483647",
}


def enable_forwarding(*, ipv6: bool) -> None:
    """Let the node route packets."""
    sysctl.write("net/ipv4/ip_forward", "1")
    # A redirect would use up the peer's ICMP allowance, so that rejects went silent.
    for interface in sysctl.children("net/ipv4/conf"):
        # Interfaces come and go meanwhile.
        sysctl.write(f"net/ipv4/conf/{interface}/send_redirects", "0", missing_ok=True)
    if not ipv6:
        return
    for interface in sysctl.children("net/ipv6/conf"):
        # 1 means: accept router advertisements only while not forwarding (ip-sysctl, accept_ra).
        path = f"net/ipv6/conf/{interface}/accept_ra"
        if sysctl.read(path) == "1":
            sysctl.write(path, "2", missing_ok=True)
    sysctl.write("net/ipv6/conf/all/forwarding", "1")


def configure_vxlan() -> None:
    """Set those of the VXLAN device."""
    # VXLAN packets come from whoever sends them.
    pod_interfaces.distrust(DEVICE)
    # Replies may take another way for a moment, until the far end has its routes (rp_filter 2: loose).
    sysctl.write(f"net/ipv4/conf/{DEVICE}/rp_filter", "2", missing_ok=True)


def configure_pod(attachment: Attachment, sysctls: Mapping[str, str]) -> None:
    """Set sysctls of both ends of the pod's veth pair."""
    six = any(":" in address for address in attachment.addresses)
    wanted = _POD_SYSCTLS | {name: value for name, value in sysctls.items() if sysctl.is_network(name)}

    def inside() -> None:
        if six:
            pod_interfaces.enable_ipv6_without_dad("eth0")
        for name, value in wanted.items():
            sysctl.write(sysctl.path_of(name), value)

    netns.run_inside(Path(attachment.netns), inside)
    if six:
        pod_interfaces.enable_ipv6_without_dad(attachment.interface)
    pod_interfaces.distrust(attachment.interface)
    # Packets with another source address than the pod's are forged, perhaps to pass for a policy's peer.
    sysctl.write(f"net/ipv4/conf/{attachment.interface}/rp_filter", "1", missing_ok=True)
