"""Sets up network interfaces, and waits for the changes that the kernel applies in the background.

`ip link set up` returns before the interface can send packets, because a kernel work queue applies the change
of the carrier. An IPv6 address is tentative at first, even on `lo`, unless it is added with `nodad`.
"""

import asyncio
import subprocess
from pathlib import Path

from edgekube.host.network import netns
from edgekube.host.network.pods.interfaces import enable_ipv6_without_dad
from edgekube.host.network.pods.linux import LinuxPodNetwork
from tests.support.waiting import eventually

POLL_SECONDS = 0.005


def skip_duplicate_address_detection(namespace: Path, interface: str) -> None:
    """Make the link-local address of an interface usable without delay. Call this before it is up.

    The kernel needs that address to find the next hop of a forwarded IPv6 packet. Duplicate address detection
    would keep it tentative for up to two seconds.
    """
    netns.run_inside(namespace, lambda: enable_ipv6_without_dad(interface))


def wait_for_carrier(namespace: Path, interface: str, *, is_present: bool = True) -> None:
    """Wait until the kernel has applied the arrival or the loss of an interface's carrier."""
    command = ["ip", "-n", namespace.name, "link", "show", interface]
    eventually(
        lambda: (b"state UP" in subprocess.check_output(command, timeout=60)) == is_present,
        f"{interface} in {namespace.name} has {'a' if is_present else 'no'} carrier",
        interval=POLL_SECONDS,
    )


async def has_changed(network: LinuxPodNetwork) -> bool:
    """Return whether `changed` returns at once. The kernel queues notifications before a command ends."""
    waiting = asyncio.create_task(network.changed())
    await asyncio.sleep(0)
    waiting.cancel()
    await asyncio.wait([waiting])
    return not waiting.cancelled()


def add_lan_and_modem() -> None:
    """Give the current namespace a lease in 192.168.1.0/24, and a modem with the only default route."""
    commands = """
        link add eth0 up type veth peer name lan
        link add eth1 up type veth peer name modem
        link set lan up
        link set modem up
        address add 192.168.1.10/24 dev eth0 valid_lft 600 preferred_lft 600
        address add 192.168.8.100/24 dev eth1
        route add default via 192.168.8.1
    """
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True, timeout=10)
