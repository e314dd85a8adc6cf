"""Members of an etcd cluster (its services Cluster and Maintenance); everything raises StoreUnavailable."""

from contextlib import closing
from dataclasses import dataclass

from edgekube.api.protobuf.wire import write_bytes, write_number
from edgekube.store.base import StoreUnavailable
from edgekube.store.etcd.client import EtcdClient
from edgekube.store.etcd.messages import Fields
from edgekube.store.etcd.url import endpoint_of

PROBE_SECONDS = 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A member; `name` and `client_url` are empty until it has started once. A learner has no vote."""

    id: int
    name: str
    peer_url: str
    client_url: str
    is_learner: bool

    @property
    def address(self) -> str:
        """The host of its peer URL."""
        return endpoint_of(self.peer_url)[0]


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberStatus:
    """What a member says of itself; `leader` is the id of Raft's leader, 0 without one."""

    id: int
    leader: int
    revision: int
    version: str
    size_bytes: int
    used_bytes: int
    error: str


async def list_members(client: EtcdClient) -> list[Member]:
    """Return the members, as far as the one that answers knows; this needs no quorum."""
    return [_member(each) for each in (await client.call("Cluster/MemberList")).messages(2)]


async def add_learner(client: EtcdClient, peer_url: str) -> list[Member]:
    """Add a member without a vote, so that one that never starts costs no quorum; return all members."""
    response = await client.call_once(
        "Cluster/MemberAdd", write_bytes(1, peer_url.encode()) + write_number(2, 1)
    )
    return [_member(each) for each in response.messages(3)]


async def promote(client: EtcdClient, member: Member) -> None:
    """Give a learner its vote; etcd refuses until it has caught up."""
    await client.call_once("Cluster/MemberPromote", write_number(1, member.id))


async def remove(client: EtcdClient, member: Member) -> None:
    """Remove a member for good; etcd refuses if the others would have no quorum."""
    await client.call_once("Cluster/MemberRemove", write_number(1, member.id))


async def move_leader(client: EtcdClient, member: Member) -> None:
    """Make `member` Raft's leader; the client's member must be the present one."""
    await client.call_once("Maintenance/MoveLeader", write_number(1, member.id))


async def status(client: EtcdClient) -> MemberStatus:
    """Return the status of the member that answers."""
    found = await client.call("Maintenance/Status")
    return MemberStatus(
        id=found.message(1).number(2), leader=found.number(4), revision=found.revision, version=found.text(2),
        size_bytes=found.number(3), used_bytes=found.number(9), error=found.text(8),
    )  # fmt: skip


async def probe(client: EtcdClient, member: Member) -> MemberStatus | None:
    """Return the status of any member, asked with the client's certificate; None if it does not answer."""
    if not member.client_url:
        return None
    with closing(EtcdClient([endpoint_of(member.client_url)], client.tls, timeout=PROBE_SECONDS)) as direct:
        try:
            found = await status(direct)
        except StoreUnavailable:
            return None
    return found if found.id == member.id else None


def _member(found: Fields) -> Member:
    return Member(
        id=found.number(1), name=found.text(2), peer_url=found.text(3), client_url=found.text(4), is_learner=bool(found.number(5))
    )  # fmt: skip
