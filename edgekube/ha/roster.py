"""The cluster's servers as one of them manages them: admitting, promoting, listing and removing."""

import asyncio
import ipaddress
import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from edgekube.api.errors import BadRequest, Conflict, NotFound, ServiceUnavailable
from edgekube.config.options import ServerOptions
from edgekube.ha.etcd_process import peer_url
from edgekube.ha.health import health_of
from edgekube.ha.joining import SHARED_FILES, ServerJoinAnswer, ServerJoinRequest
from edgekube.ha.state import FIXED_SETTINGS, MemberState, Phase, flag_of, settings_of
from edgekube.store.base import StoreUnavailable
from edgekube.store.etcd import EtcdStore, members
from edgekube.store.etcd.election import Election, ServerIdentity
from edgekube.store.etcd.members import Member

log = logging.getLogger(__name__)

CHECK_SECONDS = 1.0
LEARNER_SECONDS = 60.0
"""After which a learner that does not answer is removed: etcd has room for one, and others may wait."""


class Roster:
    """Changes who is a server; everything raises StatusError or StoreUnavailable."""

    def __init__(
        self, options: ServerOptions, store: EtcdStore, *, election: Election, generation: int
    ) -> None:
        self._options = options
        self._store = store
        self._client = store.client
        self._election = election
        self._generation = generation
        self._changing = asyncio.Lock()

    async def admit(self, request: ServerJoinRequest) -> ServerJoinAnswer:
        """Make a server a member, in the place of a dead one with its name or address."""
        options = self._options
        new = ServerIdentity(request.name, request.address)
        _check_request(request, options)
        async with self._changing:
            await self._store.revision()
            replaced = [
                old for old in self._election.known if old.name == new.name or old.address == new.address
            ]
            for old in replaced:
                if old in self._election.alive:
                    raise ServiceUnavailable(
                        f"the server {old.name} at {old.address} is running; stop it, or use another --node-name"
                    )
            initial_cluster = "" if options.store else await self._add_member(new, replaced)
            for old in replaced:
                await self._election.forget(old.name)
            # Before the files are read: from now on no key of Secrets is replaced without it.
            await self._election.remember(new)
        log.info("server %s at %s joins", new.name, new.address)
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
        return ServerJoinAnswer(
            state, {name: (options.data_dir / name).read_bytes() for name in SHARED_FILES}
        )

    async def remove(self, name: str) -> None:
        """Remove the server of this name or address."""
        async with self._changing:
            await self._store.revision()
            everybody = await self._members()
            servers = [each for each in self._election.known if name in {each.name, each.address}]
            addresses = {name, *(each.address for each in servers)}
            leaving = [each for each in everybody if each.name == name or each.address in addresses]
            if not servers and not leaving:
                raise NotFound(f"there is no server {name!r}; see: edgekube etcd member-list")
            if self._election.identity in servers:
                raise Conflict(f"{name} is the only server that runs")
            if not everybody and any(each in self._election.alive for each in servers):
                raise Conflict(f"{name} is running; stop it first")
            for member in leaving:
                await self._check_majority([each for each in everybody if each != member], name)
                await members.remove(self._client, member)
            for server in servers:
                await self._forget(server.name)
        log.info("server %s was removed", name)

    async def describe(self) -> list[dict[str, Any]]:
        """Return etcd's members as `edgekube etcd member-list` shows them; this needs no quorum."""
        everybody = sorted(await members.list_members(self._client), key=lambda member: member.name)
        return list(await asyncio.gather(*map(self._describe, everybody)))

    async def _describe(self, member: Member) -> dict[str, Any]:
        election = self._election
        status = await members.probe(self._client, member)
        problem = status.error if status else "its etcd does not answer"
        clock = ""
        if not problem and not self._options.store:
            health = await health_of(self._options, member.address)
            if member.address not in {each.address for each in election.alive} or not health.is_ready:
                problem = "its API server is not ready"
            # It leaves the member healthy: nobody knows which of the two clocks is wrong.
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
        """As the leader: promote learners and place Raft's leader, until cancelled."""
        now = asyncio.get_running_loop().time
        heard: dict[int, float] = {}
        while not self._options.store:
            await asyncio.sleep(CHECK_SECONDS)
            with suppress(StoreUnavailable):
                everybody = await self._members()
                heard = {each.id: heard.get(each.id, now()) for each in everybody if each.is_learner}
                for learner in [each for each in everybody if each.is_learner]:
                    if await members.probe(self._client, learner):
                        heard[learner.id] = now()
                        await members.promote(self._client, learner)
                    elif now() - heard[learner.id] > LEARNER_SECONDS:
                        with suppress(NotFound, Conflict):
                            await self.remove(learner.address)
                await self._place_raft_leader(everybody)

    async def _place_raft_leader(self, everybody: Sequence[Member]) -> None:
        """Have another machine lead etcd: its election extends every lease, which would delay a takeover by 3 s."""
        alive = {each.address for each in self._election.alive}
        if len(everybody) >= 3 and all(each.address in alive for each in everybody):
            own = await members.status(self._client)
            other = next(each for each in everybody if each.id != own.id)
            if own.leader == own.id and await members.probe(self._client, other):
                await members.move_leader(self._client, other)

    async def _members(self) -> list[Member]:
        return [] if self._options.store else await members.list_members(self._client)

    async def _forget(self, name: str) -> None:
        try:
            await self._election.forget(name)
        except StoreUnavailable:
            # It was Raft's leader, and took this write with it.
            await self._election.forget(name)

    async def _check_majority(self, remaining: Sequence[Member], name: str) -> None:
        voters = await asyncio.gather(
            *(members.probe(self._client, each) for each in remaining if not each.is_learner)
        )
        if 2 * sum(map(bool, voters)) <= len(voters):
            raise Conflict(f"without {name} no majority of the servers would run; remove the dead ones first")

    async def _add_member(self, new: ServerIdentity, replaced: Sequence[ServerIdentity]) -> str:
        """Return etcd's --initial-cluster for the new member."""
        for old in await self._members():
            if old.address in {new.address, *(each.address for each in replaced)}:
                if await members.probe(self._client, old):
                    raise ServiceUnavailable(
                        f"the etcd member {old.name} at {old.address} is running; stop it"
                    )
                await members.remove(self._client, old)
        url = peer_url(new.address, self._options.etcd_port)
        try:
            everybody = await members.add_learner(self._client, url)
        except StoreUnavailable as error:
            hint = "servers join one at a time, and while all others run; remove a dead one: edgekube etcd leave NAME"
            raise ServiceUnavailable(f"{error} ({hint})") from error
        return ",".join(
            f"{new.name if each.peer_url == url else each.name}={each.peer_url}" for each in everybody
        )


def _check_request(request: ServerJoinRequest, options: ServerOptions) -> None:
    try:
        is_local = ipaddress.ip_address(request.address).is_loopback
    except ValueError as error:
        raise BadRequest(f"--advertise: {error}") from error
    if is_local != ipaddress.ip_address(options.advertise).is_loopback:
        raise BadRequest(f"--advertise: {request.address} and {options.advertise} cannot reach each other")
    if request.is_external != bool(options.store):
        raise BadRequest(f"--store: the cluster's servers run {'with' if options.store else 'without'} it")
    for name in FIXED_SETTINGS:
        if request.settings.get(name, ours := getattr(options, name)) != ours:
            raise BadRequest(
                f"{flag_of(name, request.settings[name])}: the cluster has {ours}; leave the flag out"
            )
