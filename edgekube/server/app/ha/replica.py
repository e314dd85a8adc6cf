"""Run one server of a multi-server control plane.

The server serves the API and takes part in leader election. It follows the elected leader, or acts as the
leader if it wins.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

import msgspec

from edgekube.api.edge.problems import ListedProblem, ProblemList
from edgekube.api.errors import ServiceUnavailable, StatusError
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.user import User
from edgekube.apiserver.registry.volatile_keys import volatile_keys
from edgekube.apiserver.registry.write_pacing import WritePacing
from edgekube.apiserver.replication import ReplicationMiddleware, forwarding_methods
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.etcd import EtcdStore
from edgekube.apiserver.store.etcd.election import Election, ServerIdentity
from edgekube.apiserver.store.etcd.maintenance import Maintenance
from edgekube.apiserver.store.peers import PeerConnection, PeerMethods
from edgekube.apiserver.store.replicated import ReplicatedStore
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.aio import Signal, race
from edgekube.lib.health_checks import keep_reporting
from edgekube.lib.problems import Problem, Problems
from edgekube.lib.supervisor import Component, LoopGroup, Restart, supervise
from edgekube.lib.tasks import time_limit
from edgekube.server.app.addons import IngressProxy
from edgekube.server.app.control_plane import ControlPlane, ReplicaHooks
from edgekube.server.app.ha.brokers import BrokerLinks
from edgekube.server.app.ha.leadership import Leadership
from edgekube.server.broker.mosquitto import limit_connections
from edgekube.server.ha import joining
from edgekube.server.ha.health import ServerHealth, can_any_write, problems_of
from edgekube.server.ha.member_manager import Roster
from edgekube.server.ha.peer_service import CATCH_UP_METHOD, KnownServers, PeerService
from edgekube.server.ha.reachability import ReachabilityCheck
from edgekube.server.ha.routes import SERVER_ANNOTATION, server_routes
from edgekube.server.ha.server_tokens import ServerTokens
from edgekube.server.ha.shared_keys import SharedSecretsEncryption
from edgekube.server.ha.state import MembershipError, MemberState, Phase, has_etcd_data, save_state
from edgekube.server.ha.superseding import SUPERSEDE_METHOD
from edgekube.server.health.history_recorder import record_on_follower
from edgekube.server.security.credentials import Credentials, renew
from edgekube.server.security.shared_revocations import read_records
from edgekube.server.snapshots.succession import Succession

log = logging.getLogger(__name__)

RETRY_SECONDS = 0.2
ISOLATION_SECONDS = 7.0
"""After this long without a leader, the server closes its watches and stops its broker, so that clients and
nodes move to other servers. It is longer than a normal failover.
"""
NO_LEASE_SECONDS = 1.0
"""After this long without a lease in etcd, the server does the same as after ISOLATION_SECONDS.

A server that was only paused gets a new lease sooner.
"""
ISOLATED_READ_SECONDS = 1.0
GENERATION_SECONDS = 5.0
REMINDER_SECONDS = 60.0
NO_QUORUM_ADVICE = (
    "This server cannot reach a majority of etcd's members. Pods keep running. See `edgekube "
    "admin etcd list`, check this server's clock, and start the missing servers."
)
RESET_ADVICE = (
    " If they are permanently lost, stop this server and run `edgekube server --cluster-reset` once."
)
REJOIN_PATH = "/edgekube/peer/join"
"""The URI in the audit event of a server that joins again over the peer port. No HTTP route has this path."""
PEER_USER = User("system:edgekube-server")


class Replica:
    """One server of a multi-server control plane, which stores its data in etcd.

    The `state` attribute describes this server's membership in the cluster. It always matches the copy that
    is saved on disk.
    """

    def __init__(
        self,
        options: ServerOptions,
        secret: Credentials,
        *,
        state: MemberState,
        durable: EtcdStore,
        problems: Problems,
        ingress: IngressProxy,
    ) -> None:
        self.state = state
        self._options = options
        self._paths = ServerPaths(options.data_dir)
        self._advice = NO_QUORUM_ADVICE if options.store else NO_QUORUM_ADVICE + RESET_ADVICE
        self._is_isolated = False
        self._store = store = ReplicatedStore(durable, volatile_keys())
        self._election = election = Election(durable, ServerIdentity(state.name, state.address))
        self._peers = peers = PeerService(options)
        self._brokers = BrokerLinks(options, election)
        self._encryption = SharedSecretsEncryption(store, self._paths, election=election, peers=peers)
        self._others = others = KnownServers(election, peers)
        hooks = ReplicaHooks(
            middleware=partial(ReplicationMiddleware, store=store, catch_up=self._catch_up),
            pacing=WritePacing(others.wait_until_caught_up),
            is_etcd_ready=self._is_etcd_ready,
            summaries=self._summary_of,
            name=state.name,
            others=others,
            peer_problems=lambda: problems_of(options, election.others, name=state.name),
            leader_problems=self._leader_problems,
        )
        self._plane = plane = ControlPlane(
            options,
            secret,
            encryption=self._encryption,
            gateway=self._brokers.gateway,
            problems=problems,
            ingress=ingress,
            succession=Succession(ServerPaths(options.data_dir), options.port),
            replica=hooks,
        )
        roster = Roster(options, durable, election=election, generation=state.generation)
        self._leadership = Leadership(plane, store, election=election, brokers=self._brokers, roster=roster)
        self._tokens = tokens = ServerTokens(plane.manager, secret.authorities.server)
        plane.api.routes.add(*server_routes(roster, tokens, election=election, peers=peers))
        self._peer_methods: PeerMethods = {
            **store.methods,
            **self._encryption.methods,
            **forwarding_methods(plane.api.handler),
            **plane.rotation.methods,
            **plane.images.methods,
            "generation": (None, lambda _peer, _nothing: asyncio.sleep(0, state.generation)),
            SUPERSEDE_METHOD: (int, lambda _peer, generation: self._supersede(generation)),
            "revocations": (None, lambda _peer, _nothing: asyncio.to_thread(read_records, options.data_dir)),
            CATCH_UP_METHOD: (None, lambda _peer, _nothing: store.catch_up()),
            "health": (None, lambda _peer, _nothing: self._health()),
            "problems": (None, lambda _peer, _nothing: self._problems_as_leader()),
            "probe-store": (None, lambda _peer, _nothing: plane.health.store.probe()),
            "join": (joining.ServerJoinRequest, partial(self._readmit, roster=roster)),
            "leave": (str, lambda _peer, name: roster.remove(name)),
            "summary": (str, lambda _peer, node: self._summary_of(node)),
        }

    async def run(self) -> None:
        """Run the server until canceled.

        Raises:
            MembershipError: This server's etcd member does not start, or the cluster was reset or restored on
                another server.
        """
        plane = self._plane
        options = self._options
        self._peers.listen().close()  # A port that is in use ends the server now, instead of failing a loop.
        async with LoopGroup() as group:
            group.start(Component("peers", partial(self._peers.run, self._peer_methods)))
            group.start(Component("generation", self._check_generation))
            for port in () if options.store else (options.etcd_port, options.etcd_port + 1):
                limit = partial(limit_connections, port)
                group.start(Component(f"connection-limit-{port}", limit, restart=Restart.ON_FAILURE))
            await self._wait_for_quorum()
            self.state = save_state(self._paths, self.state, phase=Phase.MEMBER, peer_port=options.peer_port)
            group.start(Component("etcd-maintenance", Maintenance(self._store.durable).run))
            group.start(Component("servers", self._election.observe))
            await self._encryption.check()
            group.start(Component("api", plane.api.run))
            await plane.api.ready.wait()
            # The lease and the leader's components end together, before the election can start again.
            group.start(Component("election", partial(self._election.campaign, self._leadership.lead)))
            group.start(Component("follower", self._follow_leader))
            await self._prepare_plane()
            reachability = ReachabilityCheck(options, self._election, has_quorum=self._is_etcd_ready)
            serving = plane.run(
                Component("reachability", reachability.run),
                Component("server-list", self._follow_servers),
                Component("server-tokens", self._tokens.run),
                Component("streams", self._brokers.run_gateway),
                Component("stale-watches", self._end_stale_watches),
                Component(
                    "slow-servers", partial(keep_reporting, self._others.find_slow_servers, plane.problems)
                ),
                Component("broker", self._run_broker_while_connected),
            )
            # If this were awaited here, a stopping leader would resign only after its last request had ended.
            group.create_task(serving, name="control-plane")

    async def _readmit(
        self, peer: PeerConnection, joiner: joining.ServerJoinRequest, *, roster: Roster
    ) -> joining.ServerJoinAnswer:
        """Admit a server that has a peer certificate. This is audited, because it receives all keys."""
        request = Request(method="POST", path=REJOIN_PATH, user=PEER_USER, peer=peer.address)
        request.audit_annotations[SERVER_ANNOTATION] = joiner.name
        with self._plane.api.handler.filters.recording(request):
            return await roster.admit(joiner)

    async def _wait_for_quorum(self) -> None:
        now = asyncio.get_running_loop().time
        due = now() + (REMINDER_SECONDS if self.state.phase is Phase.JOINING else 0)
        while True:
            try:
                await self._store.revision()
            except StoreUnavailable as error:
                if now() >= due:
                    if not self._options.store and not has_etcd_data(self._paths):
                        raise MembershipError(
                            "this server's etcd failed to start. See the messages above"
                        ) from error
                    log.warning("waiting for %s. %s", error, self._advice)
                    due = now() + REMINDER_SECONDS
                    # Renew certificates that expired while the server was off. This was skipped at startup if
                    # the clock looked implausible. A wrong clock does no harm here, because certificates are
                    # valid from their CA's start date and are replaced only by ones that expire later.
                    renew(self._options, self._paths, datetime.now(UTC))
                await asyncio.sleep(RETRY_SECONDS)
            else:
                self._advice = NO_QUORUM_ADVICE
                return

    async def _prepare_plane(self) -> None:
        while True:
            try:
                await self._plane.create_default_objects()
                await self._store.sync()
                await self._plane.api.services.registry.storage.adopt_events()
                await self._plane.prepare(self._check_broker)
            except (StatusError, StoreUnavailable) as error:
                log.warning("cannot start the API server yet, retrying: %s", error)
                await asyncio.sleep(1)
            else:
                return

    async def _catch_up(self) -> int:
        try:
            async with time_limit(ISOLATED_READ_SECONDS if self._is_isolated else None):
                return await self._store.revision()
        except (StoreUnavailable, TimeoutError) as error:
            raise StoreUnavailable(f"{str(error) or 'etcd does not answer'}. {self._advice}") from error

    def _is_etcd_ready(self) -> bool:
        return self._store.has_leader and self._election.has_lease

    async def _health(self) -> ServerHealth:
        is_ready = self._is_etcd_ready() and not self._plane.health.store.failure
        return ServerHealth(is_ready=is_ready, time=time.time(), problems=self._plane.problems.current)

    async def _leader_problems(self) -> ProblemList | None:
        """Request the list of problems from the leader. Return None if there is none that responds."""
        with suppress(StoreUnavailable, StatusError, TimeoutError):
            async with time_limit(joining.CALL_TIMEOUT_SECONDS):
                leader = await self._store.leader()
                if isinstance(leader, PeerConnection):
                    return ProblemList(await leader.call("problems", None, returns=list[ListedProblem]))
        return None

    async def _problems_as_leader(self) -> tuple[ListedProblem, ...]:
        if self._plane.leader is None:
            raise StoreUnavailable("this server is not the leader")
        return self._plane.leader.dashboards.problems.update().items

    async def _summary_of(self, node: str) -> bytes | None:
        try:
            leader = await self._store.leader()
            if isinstance(leader, PeerConnection):
                found = await leader.call("summary", node, returns=object)
                return found if isinstance(found, bytes) else None
        except StoreUnavailable as error:
            raise ServiceUnavailable(str(error)) from error
        return self._plane.local_summary(node)

    async def _follow_leader(self) -> None:
        election = self._election
        record_history = partial(record_on_follower, self._plane.history_file, self._plane.manager)

        async def follow(leader: ServerIdentity) -> None:
            while True:
                with suppress(StoreUnavailable):
                    connection = await self._peers.connect(leader)
                    await self._store.follow(connection, self.state.name)
                await asyncio.sleep(RETRY_SECONDS)

        while True:
            leader = election.leader
            changed = election.changed.until_changed(lambda: election.leader, leader)
            if leader is None or leader == election.identity:
                await changed
            else:
                await race(changed, follow(leader), supervise(Component("history", record_history)))

    async def _follow_servers(self) -> None:
        """Update this server's configuration whenever the set of control plane servers changes.

        This covers the MQTT broker's access list, the broker URLs that joining nodes receive, the copies of
        pushed images, and the saved addresses of the other servers.
        """
        election = self._election
        plane = self._plane
        while True:
            known = election.known
            others = election.others
            brokers = tuple(map(self._brokers.url_of, (election.identity, *others)))
            plane.joining.facts = msgspec.structs.replace(plane.joining.facts, brokers=brokers)
            plane.broker.set_servers([each.address for each in known])
            plane.images.check_copies()
            self.state = save_state(self._paths, self.state, peers=tuple(each.address for each in others))
            await election.changed.until_changed(lambda: election.known, known)

    async def _run_broker_while_connected(self) -> None:
        """Run the MQTT broker only while this server can reach etcd and the elected leader server.

        Without a leader, nothing would process the messages of nodes. Without etcd, the server would not
        notice that a node was removed.
        """
        store = self._store
        election = self._election
        while True:
            if self._is_isolated:
                await race(
                    self._wait_until_connected(), keep_reporting(self._find_isolation, grace_seconds=15)
                )
            await race(
                self._plane.run_broker(),
                _until_false(store.changed, lambda: store.has_leader, seconds=ISOLATION_SECONDS),
                _until_false(election.changed, lambda: election.has_lease, seconds=NO_LEASE_SECONDS),
            )
            log.error(
                "cannot reach etcd or the leader of the control plane. This server stopped its "
                "MQTT broker, so nodes must connect to other servers. %s",
                self._advice,
            )
            self._is_isolated = True

    async def _find_isolation(self) -> list[Problem]:
        """Return why the MQTT broker is stopped. A reset is advised only if no other server can write."""
        if self._plane.problems.has("EtcdFailing"):
            return []
        message = "It cannot reach etcd or the leader, and has stopped its MQTT broker."
        has_majority = self._options.store or await can_any_write(self._options, self._election.others)
        self._advice = NO_QUORUM_ADVICE if has_majority else NO_QUORUM_ADVICE + RESET_ADVICE
        return [
            Problem(reason="ServerIsolated", message=message, variant="" if has_majority else "NoMajority")
        ]

    async def _check_broker(self) -> str:
        return "" if self._is_isolated else await self._brokers.echo.check()

    async def _wait_until_connected(self) -> None:
        store = self._store
        election = self._election
        while not self._is_etcd_ready():
            self._plane.api.http.end_watches()
            await election.changed.until(lambda: election.has_lease)
            await race(store.changed.until(lambda: store.has_leader), asyncio.sleep(ISOLATION_SECONDS))
        log.info("the leader of the control plane is reachable again")
        self._advice = NO_QUORUM_ADVICE
        self._is_isolated = False

    async def _end_stale_watches(self) -> None:
        """Close API watches while etcd is unreachable, because they would miss changes."""
        while True:
            await self._election.changed.until(lambda: not self._election.has_lease)
            self._plane.api.http.end_watches()
            await asyncio.sleep(ISOLATION_SECONDS)

    async def _supersede(self, generation: int) -> int:
        """Record that another server was restored. Return the port on which etcd takes part in writes.

        `_check_generation` then stops this server.
        """
        if generation <= self.state.generation:
            raise StoreUnavailable("this server already belongs to a later reset or restore")
        self.state = save_state(self._paths, self.state, is_superseded=True)
        return self._options.etcd_port + 1

    async def _check_generation(self) -> None:
        """While any server is unreachable, check whether the cluster was reset on another server.

        A reset or a restore replaces the etcd cluster. Without this check, two servers that missed the reset
        could keep running as a majority of the old etcd cluster.
        """
        while True:
            await asyncio.sleep(GENERATION_SECONDS)
            is_complete = self._store.has_leader and self._election.alive == self._election.known
            if self.state.is_superseded or (
                not is_complete and await joining.is_superseded(self._paths, self.state)
            ):
                raise MembershipError(
                    "the cluster was reset or restored on another server. This server will "
                    "rejoin the cluster when it is restarted"
                )


async def _until_false(changed: Signal, condition: Callable[[], bool], *, seconds: float) -> None:
    """Wait until `condition` has been continuously false for `seconds`."""
    with suppress(TimeoutError):
        while True:
            await changed.until(lambda: not condition())
            async with time_limit(seconds):
                await changed.until(condition)
