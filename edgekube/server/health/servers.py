"""Feed the problems of this server and of the other servers into the list of problems."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from edgekube.api.edge.problems import ProblemList
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.aio import SharedCall
from edgekube.lib.problems import Problem, Problems, Subject
from edgekube.server.health.check import Check
from edgekube.server.health.list_plan import plan_list
from edgekube.server.health.monitor import pending

PeerProblems = Callable[[], Coroutine[Any, Any, Sequence[Problem]]]
"""Requests the problems of the other servers."""
POLL_SECONDS = 15.0
PEER_GRACE_SECONDS = 45.0
"""The time for which another server may fail before it is listed, for example while it restarts."""
SIGNS_OF_RESTART = frozenset({"ServerNotResponding", "ServerUnhealthy", "ServerClockDiffers"})
"""The problems that get this time. A server reports the others only after a grace time of its own."""


class ServerChecks:
    """Provides the checks of all servers. `peers` is None if there is only one server."""

    name = "server-checks"

    def __init__(self, server: str, problems: Problems, *, peers: PeerProblems | None = None) -> None:
        self._server = Subject(kind="Server", name=server)
        self._problems = problems
        self._peers = SharedCall(peers) if peers else None
        self._others: Sequence[Problem] = ()
        self._polled: ObjectCache[Any] = ObjectCache()
        """An empty cache that is synced while `_others` is up to date."""

    def checks(self) -> list[Check]:
        """Return the checks for a new term as the leader."""
        self._polled = ObjectCache()
        self._others = ()
        return [
            Check(name="reports of servers", find=self._reported, interval_seconds=0),
            Check(
                name="other servers",
                find=lambda: (each for each in self._others if each.reason in SIGNS_OF_RESTART),
                inputs=(self._polled,),
                grace_seconds=PEER_GRACE_SECONDS,
                interval_seconds=0,
            ),
        ]

    async def run(self) -> None:
        """Request the problems of the other servers periodically until canceled. Only the leader does so."""
        try:
            while True:
                self._others = await self._peers() if self._peers else ()
                self._polled.synced.set()
                await asyncio.sleep(POLL_SECONDS)
        finally:
            self._polled.synced.clear()

    async def list_without_leader(self) -> ProblemList:
        """Return the problems of the servers, and the notice that nothing else was checked."""
        others = await self._peers() if self._peers else ()
        return plan_list([*self._own(), *others, pending("No server runs the controllers at the moment.")])

    def _reported(self) -> list[Problem]:
        return self._own() + [each for each in self._others if each.reason not in SIGNS_OF_RESTART]

    def _own(self) -> list[Problem]:
        return [each.about(self._server) for each in self._problems.current]
