"""Track the machine's resolv.conf and hosts file, which change when its network changes."""

import asyncio
from collections.abc import Callable, Collection
from dataclasses import replace
from ipaddress import ip_address

from edgekube.agent.kubelet.volumes.etc import parse
from edgekube.agent.kubelet.volumes.etc_files import HostFiles, read_host_files
from edgekube.config.kubelet import KubeletConfig

_POLL_SECONDS = 5.0
"""The polling interval.

The files are polled because they are small, and because resolv.conf is often a symlink to a file that other
programs replace, which cannot be watched.
"""


def upstream_servers(files: HostFiles, own: Collection[str]) -> tuple[str, ...]:
    """Return the usable name servers in the node's resolv.conf, except for the addresses in `own`."""
    servers = parse(files.resolv_conf).nameservers
    return tuple(server for server in servers if server not in own and _is_address(server))


async def follow(config: KubeletConfig, on_change: Callable[[HostFiles], None]) -> None:
    """Report the contents of the files at once and after each change, until canceled.

    While resolv.conf lists no name server, for example because the router restarts, its previous contents
    stay in use.
    """
    known: HostFiles | None = None
    while True:
        found = read_host_files(config)
        if (
            known is not None
            and parse(known.resolv_conf).nameservers
            and not parse(found.resolv_conf).nameservers
        ):
            found = replace(known, hosts=found.hosts)
        if found != known:
            known = found
            on_change(found)
        await asyncio.sleep(_POLL_SECONDS)


def _is_address(text: str) -> bool:
    try:
        address = ip_address(text)
    except ValueError:
        return False
    # A link-local IPv6 address is usable only with an interface, as in `fe80::1%eth0`.
    return address.version == 4 or not address.is_link_local or "%" in text
