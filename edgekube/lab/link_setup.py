"""Create a simulated cluster's bridges, veth pairs, addresses and routes with `ip -batch`."""

import subprocess
import time
from collections.abc import Sequence

from edgekube.lab.topology import LabError, LabMachine, LinkPair, bridge

ATTEMPTS = 40
"""The number of attempts to create a veth pair.

After a power cut, the kernel needs a moment to remove the old one.
"""


def run_in(pid: int, command: Sequence[str], text: str = "") -> None:
    """Run a command in the network namespace of a process.

    Only the network namespace is entered, so PIDs and file paths are those of the host.

    Args:
        pid: The process whose network namespace is entered.
        command: The program and its arguments.
        text: The command's standard input.

    Raises:
        LabError: The command failed.
    """
    line = ["nsenter", "-t", str(pid), "-n", *command]
    result = subprocess.run(line, input=text, capture_output=True, text=True, check=False)  # noqa: S603 - our own
    if result.returncode:
        raise LabError(f"{' '.join(command)}: {result.stderr.strip() or result.returncode}\n{text}".strip())


def batch(pid: int, lines: Sequence[str]) -> None:
    """Run ip(8) commands in the network namespace of `pid`. Raise LabError at the first failure."""
    run_in(pid, ("ip", "-batch", "-"), "".join(f"{line}\n" for line in lines))


def bridges(lans: int) -> list[str]:
    """Return the ip(8) commands that create one bridge per LAN in the simulated switch."""
    lines: list[str] = []
    for lan in range(lans):
        lines += [f"link add {bridge(lan)} type bridge", f"link set {bridge(lan)} up"]
    return lines


def port(cable: LinkPair, pid: int) -> list[str]:
    """Return the ip(8) commands that connect a simulated machine to the simulated switch.

    `pid` is the PID of the machine's supervisor process.
    """
    end = f"name {cable.interface} address {cable.mac} netns {pid}"
    return [
        f"link add {cable.port} type veth peer {end}",
        f"link set {cable.port} master {bridge(cable.lan)} up",
    ]


def machine_commands(spec: LabMachine) -> list[str]:
    """Return the ip(8) commands that configure a simulated machine's interfaces and routes."""
    lines: list[str] = []
    for cable in spec.cables:
        if cable.address:
            lines.append(f"address add {cable.address}/24 dev {cable.interface}")
        lines.append(f"link set {cable.interface} up")
        if cable.address6:
            # Skip duplicate address detection. No conflict is possible, and a tentative address cannot be
            # bound.
            lines.append(f"address add {cable.address6}/64 dev {cable.interface} nodad")
    return lines + [f"route add {network} via {router}" for network, router in spec.routes]


def plug(switch: int, machine: int, spec: LabMachine) -> None:
    """Connect a simulated machine to the switch, and configure its IP addresses and routes.

    Args:
        switch: The PID of the supervisor process of the simulated switch.
        machine: The PID of the supervisor process of the machine.
        spec: The machine's network connections and routes.

    Raises:
        LabError: A connection could not be created.
    """
    for cable in spec.cables:
        for attempt in range(ATTEMPTS):
            try:
                run_in(switch, ("sh", "-c", f"ip link delete {cable.port} 2>/dev/null; true"))
                batch(switch, port(cable, machine))
            except LabError:
                if attempt == ATTEMPTS - 1:
                    raise
                time.sleep(0.05)
            else:
                break
    batch(machine, machine_commands(spec))


FORWARD = """
cd /proc/sys/net/ipv4
echo 1 > ip_forward
for folder in conf/*; do echo 1 > $folder/rp_filter; done
echo 1 > /proc/sys/net/ipv6/conf/all/forwarding
"""
"""The script that enables forwarding.

Only traffic between the lab's LANs is forwarded, because there is no default route and rp_filter is strict
(RFC 3704).
"""


def forward(router: int) -> None:
    """Enable IP forwarding in a simulated router. `router` is the PID of its supervisor process."""
    run_in(router, ("sh", "-ec", FORWARD))


NAT = """
table inet nat {
    chain leaving { type nat hook postrouting priority 100; oifname wan masquerade fully-random; }
    chain arriving { type filter hook forward priority 0; iifname wan ct state new drop; }
}
"""
"""The rules for symmetric NAT, the strictest kind. Each destination gets a different source port."""


def masquerade(router: int) -> None:
    """Enable IP forwarding and NAT in the simulated router of a remote network.

    `router` is the PID of the router's supervisor process.
    """
    run_in(router, ("nft", "-f", "-"), NAT)
    forward(router)
