"""Keeps the routes to other nodes' pods in line with Node objects and this node's interfaces."""

import asyncio
import logging
from collections.abc import Callable

from edgekube.control.reconcile import Controller
from edgekube.network.base import HostAddresses, NetworkError, PeerRoutes
from edgekube.node_state.cluster_cache import ClusterCache
from edgekube.proxy.routing.peers import CidrConflict, PeerTable, plan_peers

log = logging.getLogger(__name__)

_KEY = "routes"
_RETRY_SECONDS = 10.0
"""Until failed routes are tried again: the kernel does not notify when a gateway can be reached."""
_RESYNC_SECONDS = 300.0
"""Until all routes are compared with the kernel's without a notification, such as for lost neighbour entries."""
_GATHER_SECONDS = 0.2
"""To wait for the rest of what belongs to a change of addresses: DHCP removes one and sets another."""


class NodeRoutes:
    """
    Keeps `routes` in line with the nodes of the cluster, and with the kernel's notifications from `host`.

    `on_conflict` is called when this node itself claims another's pod CIDR, and with "" when that is over.
    """

    def __init__(
        self,
        cache: ClusterCache,
        routes: PeerRoutes,
        node_name: str,
        *,
        host: HostAddresses | None = None,
        on_conflict: Callable[[str], None] = lambda _problem: None,
    ) -> None:
        self._cache = cache
        self._routes = routes
        self._node_name = node_name
        self._host = host
        self._on_conflict = on_conflict
        self._conflicts: tuple[CidrConflict, ...] = ()
        self._problem = ""
        self._logged = ""
        self._programmed: PeerTable | None = None
        """None: the kernel's routes are unknown or incomplete."""
        self._resync_at = 0.0
        self._controller = Controller("node-routes", self)

    async def run(self) -> None:
        """Follow the nodes and the kernel until cancelled."""
        self._controller.watch(self._cache.nodes, lambda _node: [_KEY])
        async with asyncio.TaskGroup() as group:
            group.create_task(self._controller.run(), name="node-routes")
            if self._host is not None:
                group.create_task(self._follow(self._host), name="host-addresses")

    def rules_changed(self) -> None:
        """Restore the packet rules soon if they are gone: some program changed nftables."""
        self._controller.queue.add_after(_KEY, _GATHER_SECONDS)

    def resync(self) -> None:
        """Program all routes again, though the nodes are the same."""
        self._programmed = None
        self._controller.queue.add(_KEY)

    async def _follow(self, host: HostAddresses) -> None:
        while True:
            await host.changed()
            await asyncio.sleep(_GATHER_SECONDS)
            self.resync()

    async def reconcile(self, key: str) -> float:
        """Program all routes if nodes or the kernel changed; nodes that cannot be reached are tried again later."""
        del key
        table = plan_peers(self._cache.nodes, self._node_name)
        self._report(table.conflicts)
        now = asyncio.get_running_loop().time()
        problem = ""
        try:
            if self._programmed == table and now < self._resync_at:
                await self._routes.restore()
            else:
                # Until this has ended well, nobody knows what is programmed; a notification meanwhile counts.
                self._programmed = table
                self._resync_at = now + _RESYNC_SECONDS
                await self._routes.set_peers(table.peers, own=table.own)
        except NetworkError as error:
            problem = str(error)
            self._programmed = None
        if problem and problem != self._logged:
            log.warning("%s", problem)
        self._logged = problem
        return _RETRY_SECONDS if problem else _RESYNC_SECONDS

    def _report(self, conflicts: tuple[CidrConflict, ...]) -> None:
        for conflict in conflicts:
            if conflict not in self._conflicts:
                log.warning("%s", conflict)
        self._conflicts = conflicts
        problem = next((str(item) for item in conflicts if item.loser == self._node_name), "")
        if problem != self._problem:
            self._problem = problem
            self._on_conflict(problem)
