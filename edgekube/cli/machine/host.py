"""Provide shared code for the commands that run edgekube on this machine.

It checks for root privileges, sets up logging and defines the network flags.
"""

import argparse
import logging
import os
import sys

from edgekube.cli.hints import repeat_with_sudo
from edgekube.cli.parsing import UsageError
from edgekube.config.components import parse_components
from edgekube.config.options import FAMILIES
from edgekube.config.profiles import PROFILES

NETWORKS = ("auto", "routes", "vxlan")
NETWORK_HELP = (
    "how pods reach pods on other nodes. `auto` uses plain routes on a shared LAN, VXLAN through routers, "
    "and WireGuard if the nodes cannot reach each other directly, such as behind NAT. `routes` uses only "
    "plain routes, so the nodes must share a LAN. `vxlan` uses VXLAN even on a shared LAN"
)


def add_network(parser: argparse._ActionsContainer, *, use_saved: bool = False) -> None:
    """Add the flags that configure the cluster's pod network.

    Args:
        parser: The command's parser.
        use_saved: If true, the flags default to None, so that the caller can use the cluster's saved values
            instead.
    """
    parser.add_argument(
        "--ip-families",
        dest="families",
        choices=FAMILIES,
        default=None if use_saved else FAMILIES[0],
        metavar="FAMILIES",
        help=(
            "the IP families of pod and Service addresses, with the primary one first (default: "
            f"{FAMILIES[0]})"
        ),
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
        default=None if use_saved else NETWORKS[0],
        metavar="MODE",
        help=f"{NETWORK_HELP} (default: `auto`)",
    )


def own_address(*, ipv6: bool = False) -> str:
    """Return this machine's IP address, which is the one that the agent would select.

    The result is a loopback address if the machine has no other address.
    """
    import asyncio  # noqa: PLC0415

    from edgekube.host.network.netlink.host_addresses import LinuxHostAddresses  # noqa: PLC0415 - imported on use
    from edgekube.host.network.node_address import AddressPreference, choose_address  # noqa: PLC0415

    async def read() -> str:
        async with LinuxHostAddresses() as host:
            return choose_address(await host.addresses(), AddressPreference(), ipv6=ipv6)

    return asyncio.run(read())


def need_root(*words: str) -> None:
    """Raise UsageError with the matching sudo command if this process does not run as root."""
    if os.geteuid() != 0:
        raise UsageError(f"{' '.join(words)} needs root: {repeat_with_sudo()}", problem_reason="NotRoot")


def add_profile(parser: argparse._ActionsContainer) -> None:
    """Add the flag `--profile`, which the server and the agent share."""
    parser.add_argument(
        "--profile",
        choices=PROFILES,
        default="",
        help=(
            "a set of security defaults. With `hardened`, a server enforces the restricted Pod Security "
            "level, writes an audit log and requires join tokens, and an agent applies seccomp and a "
            "process limit to pods (default: `default`)"
        ),
    )


def start_logging(*, verbose: bool) -> None:
    """Send the log to standard error."""
    level = logging.DEBUG if verbose else logging.INFO
    logging.basicConfig(
        stream=sys.stderr, level=level, format="%(asctime)s %(levelname).1s %(name)s: %(message)s"
    )


def add_disable(parser: argparse._ActionsContainer) -> None:
    """Add the `--disable` flag to `parser`."""
    parser.add_argument(
        "--disable",
        action="append",
        default=[],
        metavar="NAME[,NAME]",
        help=(
            "turn off a built-in component, so that an add-on can replace it: `traefik` (the ingress), "
            "`servicelb` (the load balancer), `local-storage` or `metrics-server` (default: none)"
        ),
    )


def disabled_components(options: argparse.Namespace) -> tuple[str, ...]:
    """Return the components that `--disable` names. Raise UsageError if a name is unknown."""
    try:
        return parse_components(options.disable)
    except ValueError as error:
        raise UsageError(f"--disable: {error}") from error
