"""Events of the watch cache; each is encoded once for all watchers, and only if there are any."""

from collections.abc import Callable
from enum import Enum

from edgekube.apiserver.cache.entry import CacheEntry


class EventType(Enum):
    """The types of watch events that stand for changes (meta/v1 WatchEvent)."""

    ADDED = "ADDED"
    MODIFIED = "MODIFIED"
    DELETED = "DELETED"


Framing = Callable[[str, bytes], bytes]
"""Encodes an event, given as type and JSON of the object, otherwise than as a line of JSON."""
LINE_PREFIXES = {kind: b'{"type":"%s","object":' % kind.value.encode() for kind in EventType}


class WatchEvent:
    """One watch event, shared by all watchers that get it."""

    __slots__ = ("_frame", "_other", "_raw", "entry", "previous", "type")

    def __init__(self, kind: EventType, entry: CacheEntry, *, previous: CacheEntry | None = None) -> None:
        self.type = kind
        self.previous = previous
        """What a MODIFIED object was before."""
        self.entry = entry
        """The object to show; `entry.revision` is the event's."""
        self._raw = b""
        self._frame: bytes | None = None
        self._other: tuple[Framing, bytes] | None = None

    @property
    def raw(self) -> bytes:
        """The object's JSON: one copy, however many slow watchers hold it."""
        self._raw = self._raw or self.entry.raw
        return self._raw

    def framed(self, framing: Framing) -> bytes:
        """Return the event in another encoding, which its watchers share as well."""
        if self._other is None or self._other[0] is not framing:
            self._other = (framing, framing(self.type.value, self.entry.raw))
        return self._other[1]

    @property
    def frame(self) -> bytes:
        """The encoded line: `{"type":…,"object":…}` and a line feed."""
        if self._frame is None:
            self._frame = b"".join((LINE_PREFIXES[self.type], self.entry.raw, b"}\n"))
        return self._frame


class CacheEvent:
    """A change of one object: `entry` is the new state (of a deletion the last one, at the deletion's revision)."""

    __slots__ = ("_shared", "deleted", "entry", "previous", "revision")

    def __init__(self, entry: CacheEntry, previous: CacheEntry | None, *, deleted: bool = False) -> None:
        self.entry = entry
        self.previous = previous
        self.deleted = deleted
        self.revision = entry.revision
        self._shared: dict[EventType, WatchEvent] = {}

    @property
    def weight(self) -> int:
        """Bytes of memory that the event keeps."""
        return len(self.entry.members) + (len(self.previous.members) if self.previous else 0)

    def drop_encoded(self) -> None:
        """Drop the encoded events: only a watch that begins in the past needs them again."""
        self._shared.clear()

    def watch_event(self, *, before: bool, now: bool) -> WatchEvent | None:
        """Return the event for a watcher whose selector matched the old state (`before`) and the new one (`now`)."""
        if self.deleted:
            return self._event(EventType.DELETED) if before else None
        if now:
            return self._event(EventType.MODIFIED if before else EventType.ADDED)
        return self._event(EventType.DELETED) if before else None

    def _event(self, kind: EventType) -> WatchEvent:
        event = self._shared.get(kind)
        if event is None:
            previous = self.previous if kind is EventType.MODIFIED else None
            event = self._shared[kind] = WatchEvent(kind, self._shown(kind), previous=previous)
        return event

    def _shown(self, kind: EventType) -> CacheEntry:
        """Who selects an object no longer is shown its last selected form, at the new revision."""
        if kind is not EventType.DELETED or self.deleted or self.previous is None:
            return self.entry
        return self.previous.at(self.revision)
