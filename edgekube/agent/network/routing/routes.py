"""Keep the routes to other nodes' pods in sync with Node objects and local interfaces."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from edgekube.agent.network.routing.peers import CidrConflict, PeerTable, plan_peers
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.client.control.reconcile import Controller
from edgekube.host.network.base import NetworkError, PeerRoutes
from edgekube.lib.errors import LoggedCauses
from edgekube.lib.problems import EXPECTED

log = logging.getLogger(__name__)

_KEY = "routes"
_RETRY_SECONDS = 10.0
"""The delay before failed routes are retried. The kernel does not notify when a gateway becomes reachable."""
_LOG_SECONDS = 60.0
"""The interval at which a lasting failure is logged again, so that it becomes a RepeatedError problem."""
_RESYNC_SECONDS = 300.0
"""The interval of a full comparison with the kernel, which also covers changes without a notification."""
_DEBOUNCE_SECONDS = 0.2
"""The time to wait for related address changes.

For example, DHCP removes one address and then adds another.
"""


class NodeRoutes:
    """The controller that programs the routes from this node to the pods on other nodes."""

    def __init__(
        self,
        cache: ClusterCache,
        routes: PeerRoutes,
        node_name: str,
        *,
        on_conflict: Callable[[str], None] = lambda _problem: None,
    ) -> None:
        """Create the controller.

        Args:
            cache: The node's copy of the cluster state.
            routes: The backend that programs the routes.
            node_name: The name of this node.
            on_conflict: Called with a message when this node's pod CIDR conflicts with an older node's, and
                with "" when the conflict is resolved.
        """
        self._cache = cache
        self._routes = routes
        self._node_name = node_name
        self._on_conflict = on_conflict
        self._conflicts: tuple[CidrConflict, ...] = ()
        self._problem = ""
        self._logged = LoggedCauses()
        self._log_again_at = 0.0
        self._programmed: PeerTable | None = None
        """The programmed peers. None means that the kernel's routes are unknown or incomplete."""
        self._resync_at = 0.0
        self._controller = Controller("node-routes", self)
        self._controller.watch(cache.nodes, lambda _node: [_KEY])

    async def run(self) -> None:
        """Update the routes to other nodes' pods whenever a Node changes, until canceled."""
        self.resync()
        await self._controller.run()

    def rules_changed(self) -> None:
        """Schedule the repair of the nftables rules for pod routing. Call this when nftables changes."""
        self._controller.queue.add_after(_KEY, _DEBOUNCE_SECONDS)

    def resync(self) -> None:
        """Schedule a rewrite of all routes to other nodes' pods, even if no Node has changed."""
        self._programmed = None
        self._controller.queue.add(_KEY)

    async def watch(self, changed: Callable[[], Awaitable[None]]) -> None:
        """Compare the pod network with the kernel's state whenever `changed` returns, until canceled."""
        while True:
            await changed()
            try:
                await asyncio.sleep(_DEBOUNCE_SECONDS)
            finally:
                self.resync()

    async def reconcile(self, key: str) -> float:
        """Program all routes to other nodes' pods if the nodes or the kernel state have changed.

        Returns:
            The number of seconds until the next call, which is shorter if a route failed.
        """
        del key
        table = plan_peers(self._cache.nodes, self._node_name)
        self._report(table.conflicts)
        now = asyncio.get_running_loop().time()
        problem = ""
        try:
            if self._programmed == table and now < self._resync_at:
                await self._routes.restore()
            else:
                # Set this before the write, so that a `resync` call during the write is not lost.
                self._programmed = table
                self._resync_at = now + _RESYNC_SECONDS
                await self._routes.set_peers(table.peers, own=table.own)
        except NetworkError as error:
            problem = str(error)
            self._programmed = None
        if not problem or now >= self._log_again_at:
            self._logged.clear()
            self._log_again_at = now + _LOG_SECONDS
        if problem and self._logged.add(problem):
            log.warning("%s", problem)
        return _RETRY_SECONDS if problem else _RESYNC_SECONDS

    def _report(self, conflicts: tuple[CidrConflict, ...]) -> None:
        for conflict in conflicts:
            if conflict not in self._conflicts:
                log.warning("%s", conflict, extra=EXPECTED)
        self._conflicts = conflicts
        problem = next((str(item) for item in conflicts if item.loser == self._node_name), "")
        if problem != self._problem:
            self._problem = problem
            self._on_conflict(problem)
