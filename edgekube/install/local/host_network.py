"""Connect a cluster that runs in its own network namespace to the host's network.

The cluster's supervisor process creates a tap interface in that namespace, and slirp4netns(1) turns the
packets on the interface into ordinary sockets of the host. The cluster therefore reaches whatever a program
on the host can reach, including VPNs, and the host's interfaces, routes and firewall do not change. Incoming
connections are handled by `edgekube.install.local.port_publisher`.
"""

import shutil
import socket
import sys
from collections.abc import Sequence
from pathlib import Path

from edgekube.lib.errors import EdgekubeError
from edgekube.lib.net.hosts import socket_family

PROGRAM = "slirp4netns"
INTERFACE = "host0"
CIDR = "10.49.0.0/24"
HOST_ADDRESS = "10.49.0.2"
"""The address at which nodes and pods reach the host's 127.0.0.1. slirp4netns always uses the second address
of the CIDR.
"""
AGENT_FLAG = f"--localhost-registry-fallback={HOST_ADDRESS}"
"""Lets an agent in the sandbox pull from a registry on the host's 127.0.0.1."""
SANDBOX_NAMESPACE = "/proc/1/ns/net"
"""The sandbox's network namespace, as seen by a program that its supervisor started."""

_OWN_ADDRESS = "10.49.0.100"
# slirp4netns does not allow these IPv6 addresses to be configured.
_HOST_ADDRESS6 = "fd00::2"
_OWN_ADDRESS6 = "fd00::100"
_MTU = 1500
_DNS_TABLE = 49

SYSCTLS = (
    f"/proc/sys/net/ipv4/conf/{INTERFACE}/route_localnet",
    f"/proc/sys/net/ipv4/conf/{INTERFACE}/accept_local",
)
"""Settings that must be 1, so that a name server on the host's loopback interface can answer."""


class HostNetworkError(EdgekubeError):
    """The network namespace of an isolated cluster cannot be connected to the host's network."""


def check_host(*, online: bool, publish_address: str) -> None:
    """Check that the host can provide networking for a cluster in its own network namespace.

    The check runs before the cluster starts, because a later failure would only appear in a log.

    Args:
        online: Whether the cluster needs outgoing connections.
        publish_address: The IP address for published ports, or an empty string for none.

    Raises:
        HostNetworkError: slirp4netns or the tun device is missing, or the address belongs to another machine.
    """
    if online and shutil.which(PROGRAM) is None:
        raise HostNetworkError(
            f"{PROGRAM} is not installed. Install the package {PROGRAM}, or add --offline."
        )
    if online and not Path("/dev/net/tun").exists():
        raise HostNetworkError("/dev/net/tun does not exist. Run `sudo modprobe tun`, or add --offline.")
    if publish_address:
        family = socket_family(publish_address)
        try:
            socket.create_server((publish_address, 0), family=family).close()
        except OSError as error:
            raise HostNetworkError(
                f"--publish-address {publish_address} is not an address of this machine. Use 127.0.0.1, "
                "or an address that `ip address` lists."
            ) from error


def port_publisher(kubeconfig: Path, address: str, *, server_address: str) -> tuple[str, Sequence[str]]:
    """Return the name and command of the process that forwards host ports into the cluster.

    The result is an item for `Machine.host_children`, the programs that run in the host's network namespace.

    Args:
        kubeconfig: The administrator's kubeconfig.
        address: The host's IP address on which ports are published.
        server_address: The server's IP address inside the cluster's network namespace.
    """
    command = (
        sys.executable,
        "-m",
        "edgekube.install.local.port_publisher",
        str(kubeconfig),
        address,
        server_address,
    )
    return "port-publisher", command


def setup_commands(*, ipv6: bool) -> list[str]:
    """Return the lines for `ip -batch` that create a tap interface and route through it.

    The commands run in the network namespace of `edgekube up` or of a simulated machine. Programs there read
    the host's /etc/resolv.conf, which often names a local resolver such as 127.0.0.53. A routing rule
    therefore sends DNS queries for 127.0.0.0/8 to the host. That rule must come before the kernel's rule for
    local addresses, so the kernel's rule is moved from priority 0 to 2.

    Args:
        ipv6: Whether the kernel supports IPv6.
    """
    commands = [
        f"tuntap add {INTERFACE} mode tap",
        f"address add {_OWN_ADDRESS}/24 dev {INTERFACE}",
        f"link set {INTERFACE} mtu {_MTU} up",
        f"route add default via {HOST_ADDRESS}",
        f"route add default via {HOST_ADDRESS} src {_OWN_ADDRESS} table {_DNS_TABLE}",
        f"rule add priority 1 iif lo to 127.0.0.0/8 dport 53 table {_DNS_TABLE}",
        "rule add priority 2 table local",
        "rule delete priority 0",
    ]
    if ipv6:
        commands.append(f"address add {_OWN_ADDRESS6}/64 dev {INTERFACE} nodad")
        commands.append(f"route add default via {_HOST_ADDRESS6}")
    return commands


def slirp_command() -> Sequence[str]:
    """Return the slirp4netns command that lets an isolated cluster open outgoing connections.

    An isolated cluster runs in its own network namespace. The command must run in the host's network
    namespace.
    """
    return (
        # slirp4netns unmounts everything to confine itself. That must not propagate to the sandbox.
        *("unshare", "--mount", "--propagation=private"),
        PROGRAM,
        f"--cidr={CIDR}",
        f"--mtu={_MTU}",
        "--enable-ipv6",
        "--enable-sandbox",
        "--enable-seccomp",
        "--netns-type=path",
        SANDBOX_NAMESPACE,
        INTERFACE,
    )
