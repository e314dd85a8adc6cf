"""The brokers that an agent tries: those it joined with, and those of servers that came later."""

from collections.abc import Sequence

from edgekube.api.resource import Key, key_of
from edgekube.api.types import discovery_v1
from edgekube.control.object_cache import Lister
from edgekube.lib.net.hosts import url_host
from edgekube.transport.mqtt import MqttTransport

SERVERS_SLICE = Key("default", "kubernetes-servers")
"""The EndpointSlice of all servers of a cluster that has several; nodes keep it on their disks."""
BROKER_PORT_NAME = "mqtts"
KEEP_ALIVE_SECONDS = 15
"""Where there is another broker to turn to: one that hangs is left after two of these, before the node counts as lost."""


class BrokerList:
    """Gives `transport` all brokers' URLs whenever they change."""

    def __init__(
        self,
        joined: Sequence[str],
        slices: Lister[discovery_v1.EndpointSlice],
        *,
        transport: MqttTransport,
    ) -> None:
        self._joined = joined
        self._transport = transport
        self._learned: list[str] = []
        slices.subscribe(self._slice_changed)

    def set_joined(self, joined: Sequence[str]) -> None:
        """Replace the brokers of the node's membership."""
        self._joined = joined
        if len(self._learned) > 1:
            self._transport.keep_alive_seconds = KEEP_ALIVE_SECONDS
        self._transport.set_brokers(tuple(dict.fromkeys((*joined, *self._learned))))

    def _slice_changed(
        self, _old: discovery_v1.EndpointSlice | None, new: discovery_v1.EndpointSlice | None
    ) -> None:
        if new is not None and key_of(new) == SERVERS_SLICE:
            self._learned = [
                f"mqtts://{url_host(address)}:{port.port}"
                for port in new.ports
                if port.name == BROKER_PORT_NAME and port.port
                for endpoint in new.endpoints
                for address in endpoint.addresses
            ]
            self.set_joined(self._joined)
