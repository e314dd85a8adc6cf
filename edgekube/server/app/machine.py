"""Report the problems of a server's machine, which may have no agent."""

import socket
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import islice
from pathlib import Path

from edgekube.apiserver.store.sqlite.database_file import path_of
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.host.board import preflight
from edgekube.host.board.checks import system
from edgekube.host.board.checks.inputs import CheckInputs
from edgekube.host.board.interfaces import lan_interfaces, own_addresses
from edgekube.host.board.linux import LinuxBoard
from edgekube.host.service.full_disks import find_endangered_audit_log, find_full_disks
from edgekube.host.service.health_socket import FOLDER, HealthFiles
from edgekube.host.service.upgrade_status import find_rollbacks
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import mirror_exists
from edgekube.lib.health_checks import keep_reporting_from_thread
from edgekube.lib.problems import Problem, Problems, merged

STARTUP_SECONDS = 60.0
"""The time in which an agent on this machine starts, and in which the server renews its certificates."""
CONNECT_TIMEOUT_SECONDS = 3.0


def find_host_problems(inputs: CheckInputs, data_dir: Path, *, has_agent: bool) -> list[Problem]:
    """Check the server's certificates, and also its host unless an agent does that. This call blocks."""
    periods = pki.validity_periods(data_dir.glob("tls/*.crt"))
    inputs = replace(inputs, agent=False, data_dir=str(data_dir.resolve()), certificates=periods)
    checks = () if has_agent or inputs.is_container else preflight.BY_SERVER
    return preflight.run(inputs, (system.certificates, *checks))


def plan_address_problems(
    options: ServerOptions,
    *,
    member_address: str,
    own: Collection[str],
    lan: Sequence[IPv4Address | IPv6Address],
    responds: Callable[[str], bool],
) -> Iterator[Problem]:
    """Yield a problem for each address that the server cannot change by itself and that the machine has lost.

    Args:
        options: The server's options.
        member_address: The address at which other servers know this one, or "" if it is the only server.
        own: All addresses of the machine.
        lan: The addresses on its LAN interfaces. A machine without any is offline, and may get them back.
        responds: Returns whether the server is reachable at an address, for example through NAT.
    """
    # Each entry is a setting, or "" for the membership, and its address.
    fixed = [("bind", each) for each in options.bind if each != options.virtual_ip]
    if member_address:
        fixed.insert(0, ("", member_address))
    elif options.is_advertise_fixed:
        fixed.insert(0, ("advertise", options.advertise))
    for key, text in fixed:
        try:
            address = ip_address(text)
        except ValueError:
            continue
        current = [each for each in lan if each.version == address.version and not each.is_link_local]
        if not current or address.is_loopback or address.is_unspecified or str(address) in own:
            continue
        # Many routers do not forward connections from the LAN to their own public address.
        if key == "advertise" and (address.is_global or responds(text)):
            continue
        source = f"The setting {key} is" if key else "This server is registered in etcd as"
        yield Problem(
            reason="ServerAddressMissing",
            message=f"{source} {text}, but the machine uses {current[0]}.",
            variant="" if key else "Member",
            values={"key": key} if key else {},
        )


def _find_address_problems(options: ServerOptions) -> Iterator[Problem]:
    def responds(address: str) -> bool:
        with suppress(OSError), socket.create_connection((address, options.port), CONNECT_TIMEOUT_SECONDS):
            return True
        return False

    paths = ServerPaths(options.data_dir)
    member_address = ""
    if mirror_exists(paths.member):
        from edgekube.server.ha.state import MembershipError, load_state  # noqa: PLC0415 - needs several servers

        with suppress(MembershipError, OSError):  # The server reports a damaged file when it starts.
            if state := load_state(paths):
                member_address = state.address
                options = replace(
                    options, virtual_ip=options.virtual_ip or state.settings.get("virtual_ip", "")
                )
    lan = [each.ip for addresses in lan_interfaces().values() for each in addresses]
    return plan_address_problems(
        options, member_address=member_address, own=own_addresses(), lan=lan, responds=responds
    )


async def check_machine(options: ServerOptions, problems: Problems) -> None:
    """Report the problems of the machine until canceled, except those that an agent on it reports."""
    store = path_of(options.store) if options.store.startswith("sqlite:") else None
    began = time.monotonic()

    def find() -> Iterator[Problem]:
        others = (store, options.audit_log_path, FOLDER)
        yield from find_full_disks(options.data_dir, others, skip_data=problems.has("StoreNotWritable"))
        yield from find_endangered_audit_log(options.audit_log_path, options.data_dir)
        has_agent = HealthFiles("agent", options.data_dir.parent / "agent").socket_file.exists()
        if not has_agent:
            yield from find_rollbacks()
        if time.monotonic() - began > STARTUP_SECONDS:
            yield from merged(
                find_host_problems(LinuxBoard().check_inputs(), options.data_dir, has_agent=has_agent)
            )
            yield from islice(_find_address_problems(options), 1)

    await keep_reporting_from_thread(find, problems)
