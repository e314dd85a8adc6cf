"""Maintain the list of MQTT brokers that the agent can connect to.

The list starts with the broker URLs that the node received when it joined the cluster. The brokers of servers
that join after the node are added to it.
"""

from collections.abc import Sequence
from urllib.parse import urlsplit

from edgekube.api.edge.servers import BROKER_PORT_NAME, SERVERS_SLICE
from edgekube.api.resource import key_of
from edgekube.api.types import discovery_v1
from edgekube.client.control.object_cache import Lister
from edgekube.config.membership import Membership
from edgekube.config.options import AgentOptions
from edgekube.config.websocket import FORWARDED_BROKER_URL, last_server
from edgekube.lib.net.hosts import url_host
from edgekube.protocol.mqtt import MqttTransport

KEEP_ALIVE_SECONDS = 15
"""The MQTT keep-alive interval when there are several brokers.

The agent leaves an unresponsive broker after two intervals, which is before the node would be marked offline.
"""


def joined_brokers(options: AgentOptions, member: Membership) -> tuple[str, ...]:
    """Return the URLs of the MQTT brokers that the agent can connect to.

    The last URL uses the host from `--server`, in case the server's address has changed since the node
    joined. If a server was replaced, that host may be the old server, so the last verified URL is used.
    """
    if options.websocket_url:
        return (FORWARDED_BROKER_URL,)
    facts = member.facts
    verified = last_server(options.server, member.server)
    host = urlsplit(verified if facts.replaced_servers else options.server).hostname
    port = urlsplit(facts.brokers[0]).port
    configured = (f"mqtts://{url_host(host)}:{port}",) if host and port else ()
    return tuple(dict.fromkeys((*facts.brokers, *configured)))


class BrokerList:
    """Updates the agent's list of MQTT broker URLs whenever the set of servers changes."""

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
        """Replace the MQTT broker URLs that the node received when it joined the cluster.

        The URLs of servers that were added after the node joined stay in the broker list.
        """
        self._joined = joined
        if len(self._learned) > 1:
            self._transport.keep_alive_seconds = KEEP_ALIVE_SECONDS
        # With a WebSocket, the reverse proxy chooses the server.
        learned = () if FORWARDED_BROKER_URL in joined else self._learned
        self._transport.set_brokers(tuple(dict.fromkeys((*joined, *learned))))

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
