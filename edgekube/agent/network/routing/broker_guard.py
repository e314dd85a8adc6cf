"""Keeps pods away from the addresses at which the agent connects to the MQTT brokers."""

import asyncio
import socket
from collections.abc import Iterable
from contextlib import suppress

from edgekube.host.network.nftables import broker_filter
from edgekube.protocol.mqtt import MqttTransport

CHECK_SECONDS = 30.0


class BrokerGuard:
    """Maintains the rules of `broker_filter`.

    To save traffic, a known name is resolved again only while the agent is offline, or after a reconnect.
    """

    def __init__(self, transport: MqttTransport, cluster_cidrs: Iterable[str]) -> None:
        self._transport = transport
        self._cidrs = tuple(filter(None, cluster_cidrs))
        self._addresses: dict[str, set[str]] = {}
        self._fresh_hosts: set[str] = set()
        self._programmed: set[tuple[str, int]] | None = None
        transport.on_connection_change(lambda _state: self._fresh_hosts.clear())

    async def run(self) -> None:
        """Check the rules at intervals until canceled."""
        while True:
            await self.reconcile()
            await asyncio.sleep(CHECK_SECONDS)

    async def reconcile(self) -> None:
        """Write the rules if the brokers have changed or another program has removed them."""
        brokers = self._transport.brokers()
        for host in {host for host, _port in brokers} - self._fresh_hosts:
            with suppress(OSError):
                found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
                self._addresses[host] = {str(each[4][0]).partition("%")[0] for each in found}
                if self._transport.connected_host:
                    self._fresh_hosts.add(host)
        desired = {(address, port) for host, port in brokers for address in self._addresses.get(host, ())}
        for cidr in self._cidrs:
            await asyncio.to_thread(broker_filter.ensure, cidr, desired, afresh=desired != self._programmed)
        self._programmed = desired
