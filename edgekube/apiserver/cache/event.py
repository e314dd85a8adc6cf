"""Defines the events of the watch cache.

An event is encoded when the first watcher needs it, and all watchers share the result.
"""

from collections.abc import Callable
from enum import Enum

from edgekube.apiserver.cache.entry import CacheEntry


class EventType(Enum):
    """The types of watch events that report a change (WatchEvent in meta/v1)."""

    ADDED = "ADDED"
    MODIFIED = "MODIFIED"
    DELETED = "DELETED"


Framing = Callable[[str, bytes | CacheEntry], bytes]
"""A function that encodes an event in a format other than JSON lines, given its type and the object's JSON.

For an initial event, it receives the cache entry instead, so that it can share its work with lists.
"""
LINE_PREFIXES = {kind: b'{"type":"%s","object":' % kind.value.encode() for kind in EventType}


class WatchEvent:
    """A watch event that is shared by all watchers that receive it."""

    __slots__ = ("_custom_frame", "_frame", "_raw", "entry", "previous", "type")

    def __init__(self, kind: EventType, entry: CacheEntry, *, previous: CacheEntry | None = None) -> None:
        self.type = kind
        self.previous = previous
        """The previous state of the object, for a MODIFIED event."""
        self.entry = entry
        """The object to send. `entry.revision` is the revision of the event."""
        self._raw = b""
        self._frame: bytes | None = None
        self._custom_frame: tuple[Framing, bytes] | None = None

    @property
    def size(self) -> int:
        """The size of the larger of the object's two states, in bytes."""
        return max(len(self.entry.members), len(self.previous.members) if self.previous else 0)

    @property
    def raw(self) -> bytes:
        """The object as JSON. All watchers share one copy, so slow watchers use no extra memory."""
        self._raw = self._raw or self.entry.raw
        return self._raw

    def framed(self, framing: Framing) -> bytes:
        """Return the event as encoded by the function `framing`, for example in protobuf.

        The result is cached, so other watchers that use the same function do not encode the event again.
        """
        if self._custom_frame is None or self._custom_frame[0] != framing:
            self._custom_frame = (framing, framing(self.type.value, self.entry.raw))
        return self._custom_frame[1]

    @property
    def frame(self) -> bytes:
        """The event as a line of JSON: `{"type":…,"object":…}` and a newline."""
        if self._frame is None:
            self._frame = b"".join((LINE_PREFIXES[self.type], self.entry.raw, b"}\n"))
        return self._frame


class InitialEvent(WatchEvent):
    """An event for an object that existed when a watch started. Only that watch receives it."""

    __slots__ = ()

    def framed(self, framing: Framing) -> bytes:
        """Return the event as encoded by the function `framing`."""
        return framing(self.type.value, self.entry)


class CacheEvent:
    """A change to one object.

    `entry` is the new state. For a deletion, it is the last state with the revision of the deletion.
    """

    __slots__ = ("_shared", "deleted", "entry", "previous", "revision", "weight")

    def __init__(self, entry: CacheEntry, previous: CacheEntry | None, *, deleted: bool = False) -> None:
        self.entry = entry
        self.previous = previous
        self.deleted = deleted
        self.revision = entry.revision
        self.weight = entry.weight + (previous.weight if previous else 0)
        """The approximate memory that the event uses, in bytes."""
        self._shared: dict[EventType, WatchEvent] = {}

    def drop_encoded(self) -> None:
        """Free the cached encodings of this event to save memory.

        They are needed again only if a client starts a watch at a revision before this event.
        """
        self._shared.clear()

    def watch_event(self, *, before: bool, now: bool) -> WatchEvent | None:
        """Return the event to send to a watcher, or None if the change does not affect it.

        Args:
            before: Whether the watcher's selector matched the old state.
            now: Whether the watcher's selector matches the new state.
        """
        if self.deleted:
            return self._event(EventType.DELETED) if before else None
        if now:
            return self._event(EventType.MODIFIED if before else EventType.ADDED)
        return self._event(EventType.DELETED) if before else None

    def _event(self, kind: EventType) -> WatchEvent:
        event = self._shared.get(kind)
        if event is None:
            previous = self.previous if kind is EventType.MODIFIED else None
            event = self._shared[kind] = WatchEvent(kind, self._entry_to_send(kind), previous=previous)
        return event

    def _entry_to_send(self, kind: EventType) -> CacheEntry:
        """Return the object to send in a watch event of the given type.

        If an object stops matching a watcher's selector, the watcher gets the object's last matching state
        with the revision of the change.
        """
        if kind is not EventType.DELETED or self.deleted or self.previous is None:
            return self.entry
        return self.previous.at(self.revision)
