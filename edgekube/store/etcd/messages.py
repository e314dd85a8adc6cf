"""The protobuf messages of etcd's API that are used here; field numbers are those of etcdserverpb/rpc.proto."""

from collections.abc import Iterable
from typing import NamedTuple

from edgekube.api.protobuf.wire import records, write_bytes, write_number

RANGE, TXN, WATCH = "KV/Range", "KV/Txn", "Watch/Watch"
_TARGET_MOD_REVISION = 2


class Fields:
    """A decoded message: values by field number, with protobuf's defaults for those that are absent."""

    __slots__ = ("_numbers", "_parts")

    def __init__(self, data: bytes | memoryview) -> None:
        self._numbers: dict[int, int] = {}
        self._parts: dict[int, list[memoryview]] = {}
        for number, _wire, value in records(memoryview(data)):
            if isinstance(value, int):
                self._numbers[number] = value
            else:
                self._parts.setdefault(number, []).append(value)

    def number(self, field: int) -> int:
        """Return an unsigned number, a bool or an enum."""
        return self._numbers.get(field, 0)

    def data(self, field: int) -> bytes:
        """Return bytes; of a repeated field the first."""
        return bytes(self._parts.get(field, (b"",))[0])

    def text(self, field: int) -> str:
        """Return a string; of a repeated field the first."""
        return self.data(field).decode(errors="replace")

    def message(self, field: int) -> "Fields":
        """Return an embedded message."""
        return Fields(self._parts.get(field, (b"",))[0])

    def messages(self, field: int) -> "list[Fields]":
        """Return repeated embedded messages."""
        return [Fields(part) for part in self._parts.get(field, ())]

    @property
    def revision(self) -> int:
        """Of a response: the revision in its header."""
        return self.message(1).number(3)


class KeyValue(NamedTuple):
    """mvccpb.KeyValue, with etcd's own revisions."""

    key: bytes
    value: bytes
    mod_revision: int
    create_revision: int


class RangeResponse(NamedTuple):
    """Keys in order, and how many the range has without the limit."""

    found: list[KeyValue]
    total: int


class TxnResponse(NamedTuple):
    """Whether all comparisons held, and for each operation the key it read, replaced or deleted."""

    succeeded: bool
    revision: int
    results: list[KeyValue | None]


class WatchEvent(NamedTuple):
    """mvccpb.Event."""

    deleted: bool
    current: KeyValue
    previous: KeyValue | None


class WatchResponse(NamedTuple):
    """Events of whole revisions, or the end of the watch."""

    events: list[WatchEvent]
    canceled: bool
    compacted: bool


def range_request(key: bytes, end: bytes = b"", *, limit: int = 0, revision: int = 0) -> bytes:
    """Return a linearizable read of one key, or of those from `key` to before `end`."""
    return write_bytes(1, key) + (
        write_bytes(2, end) + write_number(3, limit) + write_number(4, revision) if end else b""
    )


def range_response(response: Fields) -> RangeResponse:
    """Decode the answer to `range_request`."""
    return RangeResponse([_key_value(each) for each in response.messages(2)], response.number(4))


def is_unchanged(key: bytes, mod_revision: int) -> bytes:
    """Return the comparison that holds if `key` was last written at that revision; 0: if it does not exist."""
    return write_number(2, _TARGET_MOD_REVISION) + write_bytes(3, key) + write_number(6, mod_revision)


def get_operation(key: bytes) -> bytes:
    """Return a transaction's read."""
    return write_bytes(1, range_request(key))


def put_operation(key: bytes, value: bytes, *, lease: int = 0) -> bytes:
    """Return a transaction's write, which answers with what it replaced."""
    return write_bytes(
        2, write_bytes(1, key) + write_bytes(2, value) + write_number(3, lease) + write_number(4, 1)
    )


def delete_operation(key: bytes) -> bytes:
    """Return a transaction's deletion, which answers with what it deleted."""
    return write_bytes(3, write_bytes(1, key) + write_number(3, 1))


def txn_request(
    compare: Iterable[bytes], success: Iterable[bytes], *, failure: Iterable[bytes] = ()
) -> bytes:
    """Return a transaction."""
    return b"".join(
        write_bytes(field, part)
        for field, parts in enumerate((compare, success, failure), 1)
        for part in parts
    )


def txn_response(response: Fields) -> TxnResponse:
    """Decode the answer to `txn_request`."""
    results = [
        _first(each.message(2), 2) or _first(each.message(1), 2) or _first(each.message(3), 3)
        for each in response.messages(3)
    ]
    return TxnResponse(bool(response.number(2)), response.revision, results)


def watch_request(start_revision: int) -> bytes:
    """Return the request for all events of all keys, with previous values."""
    everything = write_bytes(1, b"\0") + write_bytes(2, b"\0")
    return write_bytes(1, everything + write_number(3, start_revision) + write_number(6, 1))


def watch_response(response: Fields) -> WatchResponse:
    """Decode a message of a watch."""
    events = [
        WatchEvent(bool(each.number(1)), _key_value(each.message(2)), _first(each, 3))
        for each in response.messages(11)
    ]
    return WatchResponse(events, canceled=bool(response.number(4)), compacted=bool(response.number(5)))


def _first(message: Fields, field: int) -> KeyValue | None:
    return next(map(_key_value, message.messages(field)), None)


def _key_value(message: Fields) -> KeyValue:
    return KeyValue(message.data(1), message.data(5), message.number(3), message.number(2))
