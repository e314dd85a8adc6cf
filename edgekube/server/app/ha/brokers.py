"""Connect a server to the MQTT brokers of all servers.

Every server has connections that carry logs and exec sessions. The elected leader also connects its hub,
which is the component that communicates with agents.
"""

import secrets
from dataclasses import replace

from edgekube.apiserver.store.etcd.election import Election, ServerIdentity, Term
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.aio import race
from edgekube.lib.net.hosts import url_host
from edgekube.protocol.base import Message, Transport
from edgekube.protocol.echo import BrokerEcho
from edgekube.protocol.mqtt import open_transport
from edgekube.protocol.multi_broker import MultiBrokerTransport, NodeRoute
from edgekube.protocol.options import TransportOptions
from edgekube.protocol.streams import NodeStreamGateway
from edgekube.protocol.topics import Topics
from edgekube.server.app.config import downward_transport, hub_transport

KEEP_ALIVE_SECONDS = 10


class BrokerLinks:
    """Creates MQTT transports that stay connected to the brokers of all control plane servers."""

    def __init__(self, options: ServerOptions, election: Election) -> None:
        self._options = options
        self._election = election
        self._paths = ServerPaths(options.data_dir)
        self._topics = Topics(options.cluster)
        self.echo = BrokerEcho(self._topics)
        """The test of this server's own broker."""
        prefix = secrets.token_hex(4)
        tls = self._paths.tls
        self._streams = self._open(
            replace(
                hub_transport(options, self._paths),
                client_id=f"{options.cluster}-streams-{prefix}",
                certificate=tls / "streams.crt",
                key=tls / "streams.key",
                will=Message(self._topics.hub_will, prefix.encode()),
            ),
            echo=self.echo,
        )
        self.gateway = NodeStreamGateway(self._streams, self._topics, prefix=prefix)
        self._streams.on_node_unreachable(self.gateway.node_disconnected)

    def url_of(self, server: ServerIdentity) -> str:
        """Return the URL of a server's MQTT broker."""
        return f"mqtts://{url_host(server.address)}:{self._options.broker_port}"

    def open_hub(self, term: Term) -> tuple[MultiBrokerTransport, MultiBrokerTransport]:
        """Return the MQTT transports for receiving from nodes and for sending to nodes.

        Whichever server is the elected leader uses the same MQTT client IDs, so the brokers disconnect the
        previous leader. The transports stop sending as soon as this server can no longer be sure that it is
        the leader. Otherwise, a server that was paused would send outdated state to nodes.
        """
        upward = self._open(replace(hub_transport(self._options, self._paths), will=None), term=term)
        return upward, self._open(
            downward_transport(self._options, self._paths), term=term, routes=upward.routes
        )

    async def run_gateway(self) -> None:
        """Relay log and exec streams between this server and the nodes over MQTT, until canceled."""
        await race(self.gateway.run(), self.run(self._streams))

    async def run(self, transport: MultiBrokerTransport) -> None:
        """Keep an MQTT transport connected to the brokers of all servers until canceled."""
        election = self._election

        async def follow() -> None:
            while True:
                known = election.known
                alive = election.alive
                # A server without a lease is about to stop its broker, so streams must not use that broker.
                used = alive if transport is self._streams else known
                transport.set_brokers(list(map(self.url_of, used)), alive=list(map(self.url_of, alive)))
                await election.changed.until_changed(lambda: (election.known, election.alive), (known, alive))

        await race(transport.run(), follow())

    def _open(
        self,
        options: TransportOptions,
        *,
        term: Term | None = None,
        routes: dict[str, NodeRoute] | None = None,
        echo: BrokerEcho | None = None,
    ) -> MultiBrokerTransport:
        options = replace(options, keep_alive_seconds=KEEP_ALIVE_SECONDS)

        def connect(url: str) -> Transport:
            transport = open_transport(replace(options, brokers=(url,)))
            if echo is not None and url == self.url_of(self._election.identity):
                echo.attach(transport)
            return transport

        return MultiBrokerTransport(
            connect,
            self._topics,
            routes=routes,
            is_entitled=lambda: term is None or term.is_valid(),
        )
