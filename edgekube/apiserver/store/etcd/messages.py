"""Defines the messages of etcd's gRPC API, limited to the fields that edgekube uses.

The names and field numbers come from `etcdserverpb/rpc.proto` and `mvccpb/kv.proto`. All revisions in these
messages are etcd's own. edgekube's store adds an offset to them before it returns them to callers.
"""

from typing import Annotated

from edgekube.lib.formats.protobuf import Message, UInt64

RANGE = "KV/Range"
TXN = "KV/Txn"
WATCH = "Watch/Watch"

COMPARE_MOD_REVISION = 2
ALARM_NOSPACE = 1
ALARM_DEACTIVATE = 2


class ResponseHeader(Message, frozen=True):
    """Identifies the etcd member that responded, and its revision at that time."""

    member_id: Annotated[UInt64, 2] = 0
    revision: Annotated[int, 3] = 0


class KeyValue(Message, frozen=True):
    """One version of an etcd key and its value."""

    key: Annotated[bytes, 1] = b""
    create_revision: Annotated[int, 2] = 0
    mod_revision: Annotated[int, 3] = 0
    version: Annotated[int, 4] = 0
    """The number of writes to the key since it was created, including its creation."""
    value: Annotated[bytes, 5] = b""


class RangeRequest(Message, frozen=True):
    """A linearizable read of `key`, or of the keys from `key` up to but excluding `range_end`.

    With `max_create_revision`, etcd loads the whole range into its memory before it applies the limit.
    """

    key: Annotated[bytes, 1] = b""
    range_end: Annotated[bytes, 2] = b""
    limit: Annotated[int, 3] = 0
    revision: Annotated[int, 4] = 0
    max_create_revision: Annotated[int, 13] = 0


class RangeResponse(Message, frozen=True):
    """etcd's response to a read of a key range, with the keys in order.

    `count` is the number of keys in the range, regardless of the request's limit and filter. `more` is true
    if the limit cut the response short.
    """

    header: Annotated[ResponseHeader, 1] = ResponseHeader()
    kvs: Annotated[tuple[KeyValue, ...], 2] = ()
    more: Annotated[bool, 3] = False
    count: Annotated[int, 4] = 0


class PutRequest(Message, frozen=True):
    """A request to write an etcd key. If `lease` is set, the key expires with that lease."""

    key: Annotated[bytes, 1] = b""
    value: Annotated[bytes, 2] = b""
    lease: Annotated[int, 3] = 0
    prev_kv: Annotated[bool, 4] = False


class PutResponse(Message, frozen=True):
    """etcd's response to a write. It has the replaced value if the request set `prev_kv`."""

    prev_kv: Annotated[KeyValue | None, 2] = None


class DeleteRangeRequest(Message, frozen=True):
    """A request to delete one etcd key."""

    key: Annotated[bytes, 1] = b""
    prev_kv: Annotated[bool, 3] = False


class DeleteRangeResponse(Message, frozen=True):
    """etcd's response to a delete. It has the deleted values if the request set `prev_kv`."""

    prev_kvs: Annotated[tuple[KeyValue, ...], 3] = ()


class Compare(Message, frozen=True):
    """A condition of an etcd transaction. A key that does not exist has the `mod_revision` 0."""

    target: Annotated[int, 2] = 0
    key: Annotated[bytes, 3] = b""
    mod_revision: Annotated[int | None, 6] = None


class RequestOp(Message, frozen=True):
    """One operation of an etcd transaction. Exactly one field is set."""

    range: Annotated[RangeRequest | None, 1] = None
    put: Annotated[PutRequest | None, 2] = None
    delete_range: Annotated[DeleteRangeRequest | None, 3] = None


class ResponseOp(Message, frozen=True):
    """The result of one operation of an etcd transaction."""

    range: Annotated[RangeResponse, 1] = RangeResponse()
    put: Annotated[PutResponse, 2] = PutResponse()
    delete_range: Annotated[DeleteRangeResponse, 3] = DeleteRangeResponse()

    @property
    def key_value(self) -> KeyValue | None:
        """The key-value pair that the etcd operation read, replaced or deleted, or None."""
        return self.put.prev_kv or next(iter(self.range.kvs or self.delete_range.prev_kvs), None)


class TxnRequest(Message, frozen=True):
    """A transaction, which runs `success` if all comparisons hold and `failure` otherwise."""

    compare: Annotated[tuple[Compare, ...], 1] = ()
    success: Annotated[tuple[RequestOp, ...], 2] = ()
    failure: Annotated[tuple[RequestOp, ...], 3] = ()


class TxnResponse(Message, frozen=True):
    """etcd's response to a transaction.

    It reports whether all comparisons held, and the result of each operation that ran.
    """

    header: Annotated[ResponseHeader, 1] = ResponseHeader()
    succeeded: Annotated[bool, 2] = False
    responses: Annotated[tuple[ResponseOp, ...], 3] = ()


class CompactionRequest(Message, frozen=True):
    """A request that etcd discard its history before `revision`.

    With `physical`, the call waits until that history is removed from etcd's database.
    """

    revision: Annotated[int, 1] = 0
    physical: Annotated[bool, 2] = False


class WatchCreateRequest(Message, frozen=True):
    """Starts a watch. If `key` and `range_end` are both a zero byte, it covers all keys."""

    key: Annotated[bytes, 1] = b""
    range_end: Annotated[bytes, 2] = b""
    start_revision: Annotated[int, 3] = 0
    prev_kv: Annotated[bool, 6] = False


class WatchRequest(Message, frozen=True):
    """A message from the client to etcd on a gRPC watch stream."""

    create_request: Annotated[WatchCreateRequest | None, 1] = None


class Event(Message, frozen=True):
    """A change of one key. `deleted` is etcd's `type` field, in which PUT is 0 and DELETE is 1."""

    deleted: Annotated[bool, 1] = False
    kv: Annotated[KeyValue, 2] = KeyValue()
    prev_kv: Annotated[KeyValue | None, 3] = None


class WatchResponse(Message, frozen=True):
    """A message from etcd on a watch stream, with all events of one or more revisions.

    `compact_revision` is set if etcd has already discarded the requested history.
    """

    canceled: Annotated[bool, 4] = False
    compact_revision: Annotated[int, 5] = 0
    events: Annotated[tuple[Event, ...], 11] = ()


class LeaseGrantRequest(Message, frozen=True):
    """A request to create an etcd lease that lasts for `ttl` seconds."""

    ttl: Annotated[int, 1] = 0


class LeaseRequest(Message, frozen=True):
    """The request of etcd's LeaseKeepAlive and LeaseRevoke calls."""

    id: Annotated[int, 1] = 0


class LeaseResponse(Message, frozen=True):
    """The response of LeaseGrant and of LeaseKeepAlive. `ttl` is in seconds, and is 0 after expiry."""

    id: Annotated[int, 2] = 0
    ttl: Annotated[int, 3] = 0


class Member(Message, frozen=True):
    """A member of the etcd cluster. `name` and `client_urls` are empty until it has started once."""

    id: Annotated[UInt64, 1] = 0
    name: Annotated[str, 2] = ""
    peer_urls: Annotated[tuple[str, ...], 3] = ()
    client_urls: Annotated[tuple[str, ...], 4] = ()
    is_learner: Annotated[bool, 5] = False


class MemberListResponse(Message, frozen=True):
    """etcd's response that lists all members of the etcd cluster."""

    members: Annotated[tuple[Member, ...], 2] = ()


class MemberAddRequest(Message, frozen=True):
    """A request to add a member to the etcd cluster."""

    peer_urls: Annotated[tuple[str, ...], 1] = ()
    is_learner: Annotated[bool, 2] = False


class MemberAddResponse(Message, frozen=True):
    """etcd's response to adding a member, which lists all members including the new one."""

    members: Annotated[tuple[Member, ...], 3] = ()


class MemberRequest(Message, frozen=True):
    """The request of etcd's MemberPromote, MemberRemove and MoveLeader calls."""

    id: Annotated[UInt64, 1] = 0


class StatusResponse(Message, frozen=True):
    """The status of one etcd member. The database sizes are in bytes."""

    header: Annotated[ResponseHeader, 1] = ResponseHeader()
    version: Annotated[str, 2] = ""
    db_size: Annotated[int, 3] = 0
    leader: Annotated[UInt64, 4] = 0
    errors: Annotated[tuple[str, ...], 8] = ()
    db_size_in_use: Annotated[int, 9] = 0


class HashRequest(Message, frozen=True):
    """The request of etcd's HashKV call. The revision 0 selects the member's newest revision."""

    revision: Annotated[int, 1] = 0


class HashResponse(Message, frozen=True):
    """A checksum of all keys and values that one etcd member holds, including their uncompacted history."""

    header: Annotated[ResponseHeader, 1] = ResponseHeader()
    hash: Annotated[UInt64, 2] = 0
    compact_revision: Annotated[int, 3] = 0


class AlarmRequest(Message, frozen=True):
    """A request to list or change etcd's alarms. The default action lists the active alarms."""

    action: Annotated[int, 1] = 0
    member_id: Annotated[UInt64, 2] = 0
    alarm: Annotated[int, 3] = 0


class AlarmMember(Message, frozen=True):
    """An alarm, such as NOSPACE, that one etcd member has raised."""

    member_id: Annotated[UInt64, 1] = 0
    alarm: Annotated[int, 2] = 0


class AlarmResponse(Message, frozen=True):
    """etcd's response that lists its active alarms, such as NOSPACE."""

    alarms: Annotated[tuple[AlarmMember, ...], 2] = ()
