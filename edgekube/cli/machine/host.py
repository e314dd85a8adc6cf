"""What the verbs share that run something on this machine: root, its address, logging, network flags."""

import argparse
import logging
import os
import sys

from edgekube.cli.hints import repeat_with_sudo
from edgekube.cli.parsing import UsageError
from edgekube.config.options import FAMILIES

NETWORKS = ("auto", "routes", "vxlan")


def add_network(parser: argparse.ArgumentParser, *, remembered: bool = False) -> None:
    """Declare what a whole cluster's network is like; defaults are left to what the cluster remembers."""
    parser.add_argument(
        "--ip-families",
        dest="families",
        choices=FAMILIES,
        default=None if remembered else FAMILIES[0],
        help=f"of pods' and Services' addresses, the primary one first; default: {FAMILIES[0]}",
    )
    parser.add_argument(
        "--dual-stack",
        dest="families",
        action="store_const",
        const="IPv4,IPv6",
        help="short for --ip-families IPv4,IPv6",
    )
    parser.add_argument(
        "--network",
        choices=NETWORKS,
        default=None if remembered else NETWORKS[0],
        help="how pods reach other nodes' pods; auto: routes on a shared LAN, VXLAN through routers, else WireGuard",
    )


def own_address(*, ipv6: bool = False) -> str:
    """Return what others reach this machine by, chosen as the agent chooses; a loopback address if there is none."""
    import asyncio  # noqa: PLC0415

    from edgekube.network.netlink.host_addresses import LinuxHostAddresses  # noqa: PLC0415 - only who starts something asks
    from edgekube.node.status.address import AddressPreference, choose_address  # noqa: PLC0415

    async def read() -> str:
        async with LinuxHostAddresses() as host:
            return choose_address(await host.addresses(), AddressPreference(), ipv6=ipv6)

    return asyncio.run(read())


def need_root(*words: str) -> None:
    """Raise UsageError with the line that works if this is not root."""
    if os.geteuid() != 0:
        raise UsageError(f"{' '.join(words)} needs root: {repeat_with_sudo()}")


def start_logging(*, verbose: bool) -> None:
    """Send the log to standard error."""
    level = logging.DEBUG if verbose else logging.INFO
    logging.basicConfig(
        stream=sys.stderr, level=level, format="%(asctime)s %(levelname).1s %(name)s: %(message)s"
    )
