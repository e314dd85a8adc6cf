"""Checks that this server reaches the ports of the other servers, and the virtual IP.

Two followers do not need each other while the leader runs. A firewall between them would otherwise go
unnoticed until the leader fails.
"""

from collections.abc import Awaitable, Callable, Mapping

from edgekube.apiserver.store.etcd.election import Election, ServerIdentity
from edgekube.config.options import ServerOptions
from edgekube.lib.health_checks import keep_reporting
from edgekube.lib.net.port_check import accepts_connections
from edgekube.lib.problems import Problem, Subject
from edgekube.lib.tasks import gather

INTERVAL_SECONDS = 20.0
GRACE_SECONDS = 40.0


def plan_problem(
    server: ServerIdentity, reached: Mapping[int, bool], *, source: str, has_quorum: bool
) -> Problem | None:
    """Return the problem of a server that holds a lease, given which of its ports `source` has reached.

    Without a quorum, the leases are out of date. Only an open port then shows that the server runs.
    """
    closed = [str(port) for port, is_open in sorted(reached.items()) if not is_open]
    if not closed or not (has_quorum or any(reached.values())):
        return None
    return Problem(
        reason="ServerPortBlocked",
        subject=Subject(kind="Server", name=server.name),
        message=f"{source} cannot connect to {server.address} on TCP port {' or '.join(closed)}.",
    )


class ReachabilityCheck:
    """The loop that reports ServerPortBlocked and VirtualIpBlocked.

    Args:
        has_quorum: Returns whether this server can currently use etcd.
    """

    def __init__(
        self,
        options: ServerOptions,
        election: Election,
        *,
        has_quorum: Callable[[], bool],
        accepts: Callable[[str, int], Awaitable[bool]] = accepts_connections,
    ) -> None:
        self._options = options
        self._election = election
        self._has_quorum = has_quorum
        self._accepts = accepts

    async def run(self) -> None:
        """Check the other servers periodically until canceled."""
        await keep_reporting(self._find, grace_seconds=GRACE_SECONDS, interval_seconds=INTERVAL_SECONDS)

    async def _find(self) -> list[Problem]:
        others = (each for each in self._election.alive if each != self._election.identity)
        return list(filter(None, await gather(*map(self._check_ports, others), self._check_virtual_ip())))

    async def _check_ports(self, server: ServerIdentity) -> Problem | None:
        options = self._options
        has_quorum = self._has_quorum()
        ports = [options.peer_port]
        if not options.store:
            ports += (options.etcd_port, options.etcd_port + 1)
        if has_quorum:  # Otherwise, the servers stop their brokers.
            ports.append(options.broker_port)
        results = await gather(*(self._accepts(server.address, port) for port in ports))
        reached = dict(zip(ports, results, strict=True))
        return plan_problem(server, reached, source=self._election.identity.name, has_quorum=has_quorum)

    async def _check_virtual_ip(self) -> Problem | None:
        address = self._options.virtual_ip
        port = self._options.port
        leader = self._election.leader
        if not address or leader is None or leader == self._election.identity or not self._has_quorum():
            return None
        if await self._accepts(address, port):
            return None
        return Problem(
            reason="VirtualIpBlocked",
            subject=Subject(kind="Server", name=leader.name),
            message=f"{self._election.identity.name} cannot connect to {address} on TCP port {port}.",
        )
