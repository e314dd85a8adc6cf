"""Lists, adds and removes the members of an etcd cluster, using its Cluster and Maintenance services.

A failed call raises StoreUnavailable.
"""

from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.etcd import messages
from edgekube.apiserver.store.etcd.client import EtcdClient, TlsFiles
from edgekube.apiserver.store.etcd.url import endpoint_of
from edgekube.lib.formats.protobuf import Message
from edgekube.lib.tasks import gather

PROBE_SECONDS = 2.0
HASH_SECONDS = 20.0
"""The time limit for a checksum. A member reads its whole database to compute one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A member of an etcd cluster. A learner is a member without a vote.

    `name` and `client_url` are empty until the member has started once.
    """

    id: int
    name: str
    peer_url: str
    client_url: str
    is_learner: bool

    @property
    def address(self) -> str:
        """The host in the etcd member's peer URL."""
        return endpoint_of(self.peer_url)[0]


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberStatus:
    """The status that an etcd member reports.

    `leader` is the ID of the Raft leader, or 0 if there is none.
    """

    id: int
    leader: int
    revision: int
    version: str
    size_bytes: int
    used_bytes: int
    error: str


async def list_members(client: EtcdClient) -> list[Member]:
    """Return the members of the etcd cluster, as known to the member that responds.

    This works without a quorum.
    """
    response = await client.call("Cluster/MemberList", Message(), reply=messages.MemberListResponse)
    return [_member(each) for each in response.members]


async def add_learner(client: EtcdClient, peer_url: str) -> list[Member]:
    """Add a learner (a non-voting member) to the etcd cluster, and return all members.

    A learner does not count toward the quorum, so it does no harm if it never starts.
    """
    request = messages.MemberAddRequest((peer_url,), is_learner=True)
    response = await client.call_once("Cluster/MemberAdd", request, reply=messages.MemberAddResponse)
    return [_member(each) for each in response.members]


async def promote(client: EtcdClient, member: Member) -> None:
    """Promote a learner to a voting member. etcd refuses until the learner has caught up."""
    await client.call_once("Cluster/MemberPromote", messages.MemberRequest(member.id), reply=Message)


async def remove(client: EtcdClient, member: Member) -> None:
    """Remove a member from the etcd cluster permanently.

    etcd refuses if the remaining members would have no quorum.
    """
    await client.call_once("Cluster/MemberRemove", messages.MemberRequest(member.id), reply=Message)


async def move_leader(client: EtcdClient, member: Member) -> None:
    """Make `member` the Raft leader of etcd. The client must be connected to the current leader."""
    await client.call_once("Maintenance/MoveLeader", messages.MemberRequest(member.id), reply=Message)


async def status(client: EtcdClient) -> MemberStatus:
    """Return the status of the etcd member that the client is connected to."""
    response = await client.call("Maintenance/Status", Message(), reply=messages.StatusResponse)
    return MemberStatus(
        id=response.header.member_id,
        leader=response.leader,
        revision=response.header.revision,
        version=response.version,
        size_bytes=response.db_size,
        used_bytes=response.db_size_in_use,
        error=next(iter(response.errors), ""),
    )


async def probe(client: EtcdClient, member: Member) -> MemberStatus | None:
    """Return the status of a specific member, or None if it does not respond.

    The request uses the client's certificate on a separate connection.
    """
    if not member.client_url:
        return None
    with closing(EtcdClient([endpoint_of(member.client_url)], client.tls, timeout=PROBE_SECONDS)) as direct:
        try:
            found = await status(direct)
        except StoreUnavailable:
            return None
    return found if found.id == member.id else None


async def data_hashes(endpoints: Sequence[tuple[str, int]], tls: TlsFiles) -> list[int | None]:
    """Return the checksum of each member's data at one revision, as `etcdctl endpoint hashkv` does.

    Args:
        endpoints: The address and client port of each member.
        tls: The client certificate.

    Returns:
        One checksum for each endpoint, or None for a member that does not respond. All entries are None if
        the members have compacted different revisions, because their checksums then cannot be compared.
    """

    async def hash_of(endpoint: tuple[str, int], revision: int) -> messages.HashResponse | None:
        with closing(EtcdClient([endpoint], tls, timeout=HASH_SECONDS)) as member, suppress(StoreUnavailable):
            request = messages.HashRequest(revision)
            return await member.call_once("Maintenance/HashKV", request, reply=messages.HashResponse)
        return None

    # etcd refuses an explicit revision that it has compacted, and an idle cluster has compacted its newest.
    responses = await gather(*(hash_of(each, 0) for each in endpoints))
    revisions = {each.header.revision for each in responses if each}
    if len(revisions) > 1:
        responses = await gather(*(hash_of(each, min(revisions)) for each in endpoints))
    is_comparable = len({each.compact_revision for each in responses if each}) == 1
    return [each.hash if each and is_comparable else None for each in responses]


def _member(member: messages.Member) -> Member:
    return Member(
        id=member.id,
        name=member.name,
        peer_url=next(iter(member.peer_urls), ""),
        client_url=next(iter(member.client_urls), ""),
        is_learner=member.is_learner,
    )
