"""Find this machine's IP address from code that has no event loop."""

from pathlib import Path


def stored_address(file: Path) -> str:
    """Return the address in a file, or "" if it is unreadable. The selection ignores an invalid address."""
    try:
        return file.read_text(errors="replace").strip()
    except OSError:
        return ""


def own_address(*, ipv6: bool = False, stored: str = "") -> str:
    """Return this machine's IP address, which is the one that the agent would select.

    The result is a loopback address if the machine has no other address.

    Args:
        stored: An address that was selected earlier. Its LAN is preferred.
    """
    import asyncio  # noqa: PLC0415

    from edgekube.host.network.netlink.host_addresses import LinuxHostAddresses  # noqa: PLC0415 - imported on use
    from edgekube.host.network.node_address import AddressPreference, ClusterHosts, initial_address  # noqa: PLC0415

    async def read() -> str:
        async with LinuxHostAddresses() as host:
            return initial_address(
                await host.addresses(), AddressPreference(), stored=stored, cluster=ClusterHosts(), ipv6=ipv6
            )

    return asyncio.run(read())
