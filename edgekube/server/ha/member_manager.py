"""Add, promote, list and remove the servers of a multi-server control plane."""

import asyncio
import ipaddress
import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from edgekube.api.errors import BadRequest, Conflict, NotFound, ServiceUnavailable
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.etcd import EtcdStore, members
from edgekube.apiserver.store.etcd.election import Election, ServerIdentity
from edgekube.apiserver.store.etcd.members import Member
from edgekube.config.options import ServerOptions
from edgekube.lib.tasks import gather
from edgekube.server.ha.etcd_process import peer_url
from edgekube.server.ha.health import health_of
from edgekube.server.ha.joining import ROTATION_FILES, SHARED_FILES, ServerJoinAnswer, ServerJoinRequest
from edgekube.server.ha.state import FIXED_SETTINGS, MemberState, Phase, flag_of, settings_of
from edgekube.server.security.server_files import read_file, read_files
from edgekube.server.security.shared_revocations import read_records

log = logging.getLogger(__name__)

CHECK_SECONDS = 1.0
LEARNER_TIMEOUT_SECONDS = 60.0
"""The time after which an unresponsive etcd learner is removed. etcd allows only one learner, so it would
block other servers from joining.
"""


class Roster:
    """Manages the set of servers and their etcd members.

    Any method can raise StatusError or StoreUnavailable.
    """

    def __init__(
        self, options: ServerOptions, store: EtcdStore, *, election: Election, generation: int
    ) -> None:
        self._options = options
        self._store = store
        self._client = store.client
        self._election = election
        self._generation = generation
        self._changing = asyncio.Lock()

    def check(self, request: ServerJoinRequest) -> Sequence[ServerIdentity]:
        """Validate a request to join, and return the offline servers that the new server would replace."""
        _check_request(request, self._options)
        replaced = [
            old for old in self._election.known if old.name == request.name or old.address == request.address
        ]
        for old in replaced:
            if old in self._election.alive:
                raise ServiceUnavailable(
                    f"the server {old.name} at {old.address} is running. Stop it, or use another --node-name"
                )
        return replaced

    async def admit(self, request: ServerJoinRequest) -> ServerJoinAnswer:
        """Add a joining server to the control plane.

        The joining server replaces any offline server that has the same name or address.
        """
        options = self._options
        new = ServerIdentity(request.name, request.address)
        async with self._changing:
            await self._store.revision()
            replaced = self.check(request)
            initial_cluster = "" if options.store else await self._add_member(new, replaced)
            for old in replaced:
                await self._election.forget(old.name)
            # Register the server before reading the shared files. From then on, every rotation of the Secret
            # encryption key includes it.
            await self._election.remember(new)
        log.info("server %s at %s is joining", new.name, new.address)
        state = MemberState(
            phase=Phase.JOINING,
            name=new.name,
            address=new.address,
            generation=self._generation,
            initial_cluster=initial_cluster,
            settings=settings_of(options),
            peer_port=options.peer_port,
            is_external=request.is_external,
            peers=tuple(each.address for each in self._election.known if each != new),
        )
        files = {name: read_file(options.data_dir, name) for name in SHARED_FILES}
        files |= read_files(options.data_dir, ROTATION_FILES) | read_records(options.data_dir)
        return ServerJoinAnswer(state, files)

    async def remove(self, name: str) -> None:
        """Remove the server that has this name or address from the control plane and from etcd."""
        async with self._changing:
            await self._store.revision()
            all_members = await self._members()
            servers = [each for each in self._election.known if name in {each.name, each.address}]
            addresses = {name, *(each.address for each in servers)}
            leaving = [each for each in all_members if each.name == name or each.address in addresses]
            if not servers and not leaving:
                raise NotFound(
                    f"there is no server {name!r}. To list the servers, run: edgekube admin etcd list"
                )
            if self._election.identity in servers:
                raise Conflict(f"{name} is the only server that is running, so it cannot be removed")
            if not all_members and any(each in self._election.alive for each in servers):
                raise Conflict(f"server {name} is running. Stop it before you remove it")
            for member in leaving:
                await self._check_majority([each for each in all_members if each != member], name)
                await members.remove(self._client, member)
            for server in servers:
                await self._forget(server.name)
        log.info("server %s was removed", name)

    async def describe(self) -> list[dict[str, Any]]:
        """Return the status of each etcd member for `edgekube admin etcd list`. No quorum is needed."""
        all_members = sorted(await members.list_members(self._client), key=lambda member: member.name)
        return list(await gather(*map(self._describe, all_members)))

    async def _describe(self, member: Member) -> dict[str, Any]:
        election = self._election
        status = await members.probe(self._client, member)
        problem = status.error if status else "its etcd does not answer"
        clock = ""
        if not problem and not self._options.store:
            health = await health_of(self._options, member.address)
            if member.address not in {each.address for each in election.alive} or not health.is_ready:
                problem = "its API server is not ready"
            # Clock skew does not make the member unhealthy, because either clock could be the wrong one.
            clock = health.clock_problem(time.time(), election.identity.name)
        return {
            "name": member.name,
            "address": member.address,
            "id": f"{member.id:x}",
            "voter": not member.is_learner,
            "healthy": not problem,
            "problem": "; ".join(filter(None, (problem, clock))),
            "leader": not problem
            and election.leader is not None
            and election.leader.address == member.address,
            "version": status.version if status else "",
            "dbSize": status.size_bytes if status else 0,
        }

    async def run(self) -> None:
        """Maintain the etcd cluster until canceled. Only the control plane's leader runs this.

        It promotes etcd learners to voting members. It also moves the etcd leadership to another server, so
        that the etcd leader and the control plane's leader do not fail together.
        """
        now = asyncio.get_running_loop().time
        last_seen_at: dict[int, float] = {}
        while not self._options.store:
            await asyncio.sleep(CHECK_SECONDS)
            with suppress(StoreUnavailable):
                all_members = await self._members()
                last_seen_at = {
                    each.id: last_seen_at.get(each.id, now()) for each in all_members if each.is_learner
                }
                for learner in [each for each in all_members if each.is_learner]:
                    if await members.probe(self._client, learner):
                        last_seen_at[learner.id] = now()
                        await members.promote(self._client, learner)
                    elif now() - last_seen_at[learner.id] > LEARNER_TIMEOUT_SECONDS:
                        with suppress(NotFound, Conflict):
                            await self.remove(learner.address)
                await self._place_raft_leader(all_members)

    async def _place_raft_leader(self, all_members: Sequence[Member]) -> None:
        """Move the etcd leadership away from the server that leads the control plane.

        If one server held both roles and failed, etcd would first have to elect a new leader. That election
        extends every etcd lease, which would delay the control plane's failover by 3 seconds.
        """
        alive = {each.address for each in self._election.alive}
        if len(all_members) >= 3 and all(each.address in alive for each in all_members):
            own = await members.status(self._client)
            other = next(each for each in all_members if each.id != own.id)
            if own.leader == own.id and await members.probe(self._client, other):
                await members.move_leader(self._client, other)

    async def _members(self) -> list[Member]:
        return [] if self._options.store else await members.list_members(self._client)

    async def _forget(self, name: str) -> None:
        try:
            await self._election.forget(name)
        except StoreUnavailable:
            # The removed member was the Raft leader, so the write was lost. Retry it once.
            await self._election.forget(name)

    async def _check_majority(self, remaining: Sequence[Member], name: str) -> None:
        voters = await gather(
            *(members.probe(self._client, each) for each in remaining if not each.is_learner)
        )
        if 2 * sum(map(bool, voters)) <= len(voters):
            raise Conflict(
                f"removing {name} would leave no majority of running servers. Remove the offline "
                "servers first"
            )

    async def _add_member(self, new: ServerIdentity, replaced: Sequence[ServerIdentity]) -> str:
        """Add a server as an etcd learner, and return the `--initial-cluster` value it must use."""
        for old in await self._members():
            if old.address in {new.address, *(each.address for each in replaced)}:
                if await members.probe(self._client, old):
                    raise ServiceUnavailable(
                        f"cannot add the new server, because the etcd member {old.name} at "
                        f"{old.address} is running. Stop it first"
                    )
                await members.remove(self._client, old)
        url = peer_url(new.address, self._options.etcd_port)
        try:
            all_members = await members.add_learner(self._client, url)
        except StoreUnavailable as error:
            hint = (
                "servers join one at a time, and only while all other servers are running. To "
                "remove an offline server, run: edgekube admin etcd remove NAME"
            )
            raise ServiceUnavailable(f"{error} ({hint})") from error
        return ",".join(
            f"{new.name if each.peer_url == url else each.name}={each.peer_url}" for each in all_members
        )


def _check_request(request: ServerJoinRequest, options: ServerOptions) -> None:
    try:
        is_local = ipaddress.ip_address(request.address).is_loopback
    except ValueError as error:
        raise BadRequest(f"--advertise: {error}") from error
    if is_local != ipaddress.ip_address(options.advertise).is_loopback:
        raise BadRequest(
            f"--advertise: {request.address} and {options.advertise} cannot reach each other, "
            "because only one of them is a loopback address"
        )
    if request.is_external != bool(options.store):
        raise BadRequest(
            f"--store: the cluster's servers run {'with' if options.store else 'without'} --store, "
            "and a new server must do the same"
        )
    for name in FIXED_SETTINGS:
        if request.settings.get(name, cluster_value := getattr(options, name)) != cluster_value:
            raise BadRequest(
                f"{flag_of(name, request.settings[name])}: the cluster has {cluster_value}. Omit the flag"
            )
