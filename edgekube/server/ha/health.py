"""Exchange health information between servers, such as their problems and their clocks."""

import time
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import TypeVar

import msgspec

from edgekube.apiserver.store.etcd.election import ServerIdentity
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.problems import Problem, Subject
from edgekube.lib.tasks import gather
from edgekube.server.ha.joining import call_server

T = TypeVar("T")
MAX_SKEW_SECONDS = 60


class ServerHealth(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The health of one control plane server.

    `is_ready` is True if the server can reach both etcd and the server that leads the control plane. `time`
    is the server's clock in Unix seconds.
    """

    is_ready: bool
    time: float
    problems: tuple[Problem, ...] = ()

    def clock_problem(self, now: float, name: str) -> str:
        """Describe this server's clock skew, or return "" if it is within MAX_SKEW_SECONDS.

        Args:
            now: The time on the reference server, in Unix seconds.
            name: The name of the reference server.
        """
        skew = round(self.time - now)
        if abs(skew) <= MAX_SKEW_SECONDS:
            return ""
        return f"its clock is {timedelta(seconds=abs(skew))} {'ahead of' if skew > 0 else 'behind'} {name}'s"


async def problems_of(
    options: ServerOptions, servers: Sequence[ServerIdentity], *, name: str
) -> list[Problem]:
    """Request the problems of other servers. `name` is the name of this server."""
    responses = await _call_all(options, servers, method="health", returns=ServerHealth)
    return [
        each.about(Subject(kind="Server", name=server.name))
        for server, health in zip(servers, responses, strict=True)
        for each in _problems(health, name)
    ]


def _problems(health: ServerHealth | None, reference: str) -> Iterator[Problem]:
    if health is None:
        message = "The other servers cannot reach it. The cluster works as long as most servers do."
        yield Problem(reason="ServerNotResponding", message=message)
        return
    yield from health.problems
    if not health.is_ready and not any(each.fails_gate for each in health.problems):
        yield Problem(reason="ServerUnhealthy", message="It cannot reach etcd or the leader.")
    if skew := health.clock_problem(time.time(), reference):
        yield Problem(reason="ServerClockDiffers", message=skew)


async def can_any_write(options: ServerOptions, servers: Sequence[ServerIdentity]) -> bool:
    """Make other servers test a write to etcd, and return whether one of them succeeded."""
    return "" in await _call_all(options, servers, method="probe-store", returns=str)


async def _call_all(
    options: ServerOptions, servers: Sequence[ServerIdentity], *, method: str, returns: type[T]
) -> list[T | None]:
    paths = ServerPaths(options.data_dir)
    return await gather(
        *(
            call_server(paths, (each.address, options.peer_port), method=method, returns=returns)
            for each in servers
        )
    )


async def health_of(options: ServerOptions, address: str) -> ServerHealth:
    """Request the health of the server at `address`.

    If the server does not respond, the result reports it as not ready.
    """
    endpoint = (address, options.peer_port)
    health = await call_server(ServerPaths(options.data_dir), endpoint, method="health", returns=ServerHealth)
    return health or ServerHealth(is_ready=False, time=time.time())
