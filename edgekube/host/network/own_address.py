"""Find this machine's IP address from code that has no event loop."""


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
