"""Start the leader-only components in order when this server is elected leader."""

import asyncio
import logging
from collections.abc import Sequence
from functools import partial

from edgekube.api.edge.servers import BROKER_PORT_NAME, SERVERS_SLICE
from edgekube.api.errors import StatusError
from edgekube.api.kinds.discovery_v1 import ENDPOINT_SLICES
from edgekube.api.types import discovery_v1
from edgekube.apiserver.bootstrap import advertise, create_or_replace, endpoint_slice
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.etcd.election import Election, ServerIdentity, Term
from edgekube.apiserver.store.replicated import ReplicatedStore
from edgekube.client.control.informer import Informers
from edgekube.config.options import ServerOptions
from edgekube.host.network.neighbors import virtual_ip
from edgekube.lib.net.hosts import is_loopback
from edgekube.lib.supervisor import Component, LoopGroup, Restart
from edgekube.server.app.control_plane import ControlPlane
from edgekube.server.app.ha.brokers import BrokerLinks
from edgekube.server.ha.health import can_any_write
from edgekube.server.ha.member_manager import Roster

log = logging.getLogger(__name__)

RETRY_SECONDS = 0.5
WRITE_CHECK_SECONDS = 5.0


class Leadership:
    """Runs the components that only the elected leader among the servers may run.

    The components are created again each time this server wins the election.
    """

    def __init__(
        self,
        plane: ControlPlane,
        store: ReplicatedStore,
        *,
        election: Election,
        brokers: BrokerLinks,
        roster: Roster,
    ) -> None:
        self._plane = plane
        self._store = store
        self._election = election
        self._brokers = brokers
        self._roster = roster

    async def lead(self, term: Term) -> None:
        """Run the leader-only components while this server is the elected leader, until canceled.

        Raises:
            StoreError: The datastore became unavailable, which ends this server's leadership.
        """
        plane = self._plane
        once_per_term = partial(Component, restart=Restart.WITH_PARENT)
        try:
            # Load the allocated Service IPs before other servers start to forward Service writes here.
            await plane.api.load_service_addresses()
            # This order lets the server follow the next leader while its own tasks are still stopping.
            async with LoopGroup() as group, self._store.leading(term):
                log.info(
                    "this server is now the leader of the control plane (election term %d)",
                    term.token.revision,
                )
                if address := plane.options.virtual_ip:
                    group.start(Component("virtual-ip", partial(_hold_virtual_ip, address, term)))
                group.start(Component("endpoints", self._advertise))
                group.start(Component("roster", self._roster.run, restart=Restart.ON_FAILURE))
                group.start(once_per_term("addresses", plane.api.repair_service_addresses))
                await self._store.sync()
                await plane.api.services.registry.storage.adopt_events()
                upward, downward = self._brokers.open_hub(term)
                informers = Informers(plane.manager)
                leader = plane.build_leader(informers, transport=upward, downward=downward)
                group.start(once_per_term("transport", partial(self._brokers.run, upward)))
                group.start(once_per_term("transport-down", partial(self._brokers.run, downward)))
                group.start(once_per_term("leader", leader.run))
                group.start(informers)
                await self._resign_if_unable_to_write()
        except* StatusError as errors:
            # An API error due to an unavailable store must end only the term, not the server.
            raise StoreUnavailable(str(errors.exceptions[0])) from errors
        finally:
            plane.discard_leader()
            log.info(
                "this server is no longer the leader of the control plane (election term %d)",
                term.token.revision,
            )

    async def _resign_if_unable_to_write(self) -> None:
        """Raise StoreUnavailable when this server cannot write to etcd but another server can.

        Renewing a lease needs no disk. A leader with a hanging disk would otherwise keep its role and the
        virtual IP address. If no server can write, the leader stays, so that reads continue.
        """
        store = self._plane.health.store
        while True:
            await asyncio.sleep(WRITE_CHECK_SECONDS)
            can_hand_over = store.failure and await can_any_write(self._plane.options, self._election.others)
            # Test again, because the fault may have ended for all servers in the meantime.
            if can_hand_over and (failure := await store.probe()):
                raise StoreUnavailable(f"another server must lead, because this one cannot write: {failure}")

    async def _advertise(self) -> None:
        """Keep the endpoints of the `kubernetes` Service in sync with the running API servers."""
        election = self._election
        plane = self._plane
        while True:
            known = election.known
            alive = election.alive
            try:
                await advertise(plane.manager, [each.address for each in alive], port=plane.options.port)
                await create_or_replace(plane.manager, ENDPOINT_SLICES, _servers_slice(known, plane.options))
            except StatusError as error:
                log.warning("cannot update the endpoints of the kubernetes Service: %s", error)
                await asyncio.sleep(RETRY_SECONDS)
            else:
                await election.changed.until_changed(lambda: (election.known, election.alive), (known, alive))


async def _hold_virtual_ip(address: str, term: Term) -> None:
    # A late renewal of the lease can make a term valid again before the election has ended it.
    while True:
        if term.is_valid():
            await virtual_ip.hold(address, term.is_valid)
        await asyncio.sleep(RETRY_SECONDS)


def _servers_slice(servers: Sequence[ServerIdentity], options: ServerOptions) -> discovery_v1.EndpointSlice:
    """Return an EndpointSlice with the MQTT, server-to-server and etcd ports of all servers.

    Agents read it to find the MQTT brokers. The Service proxy on each node reads it to prevent Services from
    taking over those ports.
    """
    ports = {
        BROKER_PORT_NAME: options.broker_port,
        "peer": options.peer_port,
        "etcd": options.etcd_port,
        "etcd-peer": options.etcd_port + 1,
    }
    # The API refuses a loopback address here, and no other machine could use it.
    addresses = [each.address for each in servers if not is_loopback(each.address)]
    return endpoint_slice(SERVERS_SLICE.name, addresses, ports=ports)
