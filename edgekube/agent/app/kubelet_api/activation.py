"""Listen on the kubelet port, and start the process that serves it when a client connects.

The agent accepts each connection and checks its source address, so that a host outside the cluster cannot
make a node start a process. It passes the accepted sockets to the process without reading from them.
"""

import asyncio
import logging
import socket
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from ipaddress import IPv6Address, ip_address, ip_network

from edgekube.agent.app.stream_process import run_with_streams
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.config.paths import AgentPaths
from edgekube.lib.aio import race
from edgekube.lib.problems import Problem, Problems
from edgekube.lib.process.restarts import ProgramSupervisor
from edgekube.protocol.base import (
    NODE_CONFIG,
    NODE_LOGS,
    NODE_METRICS,
    RUNNING_PODS,
    Stream,
    StreamHandler,
    StreamRequest,
)

log = logging.getLogger(__name__)

SERVER_MODULE = "edgekube.agent.app.kubelet_api.server"
ALLOWED_STREAMS = frozenset({NODE_CONFIG, NODE_LOGS, NODE_METRICS, RUNNING_PODS})
"""The streams that the process may open. It parses network input, so it must not be able to enter pods."""
ACCEPT_PAUSE_SECONDS = 0.005
"""The pause before each `accept`, which limits the agent's CPU use during a flood of connections."""
BIND_RETRY_SECONDS = 30.0
CERTIFICATE_CHECK_SECONDS = 10.0
MAX_LOGGED_SOURCES = 8
"""The number of refused addresses that are logged, each one once."""
PORT_UNAVAILABLE = "KubeletPortUnavailable"


class AllowedSources:
    """Decides which addresses may connect to the kubelet port.

    Args:
        cidrs: The pod CIDRs of the cluster, and the CIDRs that the user has allowed.
        nodes: A live view of all Nodes. A pod on another node connects from that node's address.
    """

    def __init__(self, cidrs: Iterable[str], nodes: Iterable[core_v1.Node]) -> None:
        self._networks = [ip_network(cidr, strict=False) for cidr in cidrs if cidr]
        self._nodes = nodes
        self._logged: set[str] = set()

    def allows(self, host: str) -> bool:
        """Return whether a client's IP address is allowed, and log the first refusals."""
        address = ip_address(host)
        if isinstance(address, IPv6Address):
            address = address.ipv4_mapped or address
        text = str(address)
        if (
            address.is_loopback
            or any(address in network for network in self._networks)
            or any(each.address == text for node in self._nodes for each in node.status.addresses)
        ):
            return True
        if text not in self._logged and len(self._logged) < MAX_LOGGED_SOURCES:
            self._logged.add(text)
            log.warning(
                "refused a connection to the kubelet port from %s, which is not a pod or a node. "
                "To allow it, run: sudo edgekube config set kubelet-allow-cidr=%s",
                text,
                ip_network(address.packed),
            )
        return False


class KubeletPort:
    """Owns the listening socket of the kubelet port, and at most one process that serves it.

    Args:
        config: The kubelet's settings.
        streams: The kubelet's stream handler, from which the process reads metrics and logs.
        sources: The addresses that may connect.
        problems: Receives a problem while the port cannot be opened.
    """

    def __init__(
        self, config: KubeletConfig, streams: StreamHandler, *, sources: AllowedSources, problems: Problems
    ) -> None:
        self._config = config
        self._streams = streams
        self._sources = sources
        self._problems = problems
        self._supervisor = ProgramSupervisor("kubelet-api", problems=problems)

    async def run(self) -> None:
        """Serve the port until the task is canceled."""
        with await self._listen() as listener:
            await self._supervisor.run(partial(self._run_when_needed, listener))

    async def _run_when_needed(self, listener: socket.socket) -> None:
        first = await self._accept(listener)
        # Closing the pair also closes the connections that a process has not received.
        sender, receiver = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with sender, receiver:
            sender.settimeout(0)
            _hand_over(first, sender)
            await race(self._run_process(receiver), self._forward(listener, sender), self._wait_for_renewal())

    async def _listen(self) -> socket.socket:
        port = self._config.port
        dual_stack = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if dual_stack else socket.AF_INET
        while True:
            try:
                listener = socket.create_server(("", port), family=family, dualstack_ipv6=dual_stack)
            except OSError as error:
                self._problems.report(_unavailable(port, error))
                await asyncio.sleep(BIND_RETRY_SECONDS)
            else:
                self._problems.clear(PORT_UNAVAILABLE)
                listener.settimeout(0)
                return listener

    async def _accept(self, listener: socket.socket) -> socket.socket:
        """Return the next connection from an allowed address, and close the others."""
        while True:
            await asyncio.sleep(ACCEPT_PAUSE_SECONDS)
            with suppress(ConnectionError):
                connection, peer = await asyncio.get_running_loop().sock_accept(listener)
                if self._sources.allows(peer[0]):
                    return connection
                connection.close()

    async def _forward(self, listener: socket.socket, sender: socket.socket) -> None:
        while True:
            _hand_over(await self._accept(listener), sender)

    async def _run_process(self, receiver: socket.socket) -> None:
        config = self._config
        folders = (config.data_dir, config.run_dir or config.data_dir)
        self._supervisor.mark_ready()
        await run_with_streams(
            SERVER_MODULE, *folders, clients=receiver, node=config.node_name, handler=self._serve_stream
        )

    async def _serve_stream(self, request: StreamRequest, stream: Stream) -> None:
        if request.kind in ALLOWED_STREAMS:
            await self._streams(request, stream)
        else:
            await stream.close(f"the kubelet port cannot open a stream of the kind {request.kind}")

    async def _wait_for_renewal(self) -> None:
        """Wait until the node's certificate is replaced. The process cannot read it after it has started."""
        file = AgentPaths(self._config.data_dir).api_certificate

        def read() -> bytes:
            with suppress(OSError):
                return file.read_bytes()
            return b""

        certificate = await asyncio.to_thread(read)
        while await asyncio.to_thread(read) == certificate:  # noqa: ASYNC110 - another process may write it
            await asyncio.sleep(CERTIFICATE_CHECK_SECONDS)


def _hand_over(connection: socket.socket, sender: socket.socket) -> None:
    """Pass a connection to the process. The connection is dropped if too many are already waiting."""
    with connection, suppress(BlockingIOError):
        socket.send_fds(sender, [b"c"], [connection.fileno()])


def _unavailable(port: int, error: OSError) -> Problem:
    return Problem(
        reason=PORT_UNAVAILABLE,
        message=f"Prometheus cannot scrape this node, because port {port} cannot be opened: {error.strerror}",
        values={"port": str(port)},
    )
