"""Watch streams: events of the watch cache with bookmarks and a timeout (Kubernetes docs, "API Concepts")."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

import msgspec

from edgekube.api.errors import Expired, StatusError
from edgekube.api.resource import AnyResource
from edgekube.apiserver.base.request import Event, Events
from edgekube.apiserver.cache import Watcher
from edgekube.apiserver.cache import WatchEvent as Shared
from edgekube.apiserver.cache.event import Framing
from edgekube.lib.time_budget import TimeBudget

BOOKMARK_SECONDS = 60.0
INITIAL_EVENTS_END = {"k8s.io/initial-events-end": "true"}


def event(kind: str, raw: bytes) -> Event:
    """Return an event that is not shared with other watchers."""
    return Event(kind, raw)


def bookmark(row: AnyResource, revision: int, *, initial: bool = False) -> Event:
    """Return a bookmark; `initial` marks the end of the initial events (KEP-3157)."""
    metadata: dict[str, object] = {"resourceVersion": str(revision), "creationTimestamp": None}
    if initial:
        metadata["annotations"] = INITIAL_EVENTS_END
    tree = {"kind": row.kind, "apiVersion": row.api_version, "metadata": metadata}
    return event("BOOKMARK", msgspec.json.encode(tree))


def error_event(error: StatusError) -> Event:
    """Return an error as the last event of a watch."""
    return event("ERROR", msgspec.json.encode(error.tree()))


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchOptions:
    """Options of a watch: seconds it lasts, bookmarks, and the bookmark that ends the initial events."""

    seconds: float
    bookmarks: bool = False
    marked: bool = False


class WatchStream:
    """The unchanged events of a watch cache, which may be written without a task for each."""

    def __init__(self, row: AnyResource, watcher: Watcher, terms: WatchOptions) -> None:
        self._events = follow(row, watcher, terms)
        self._watcher = watcher
        self._framing: Framing | None = None

    def reframe(self, framing: Framing) -> None:
        """Encode the events otherwise than as lines of JSON; before the first is read."""
        self._events = reframed(self._events, framing)
        self._framing = framing

    def deliver_to(self, write: Callable[[Sequence[bytes]], None]) -> None:
        """Have the frames of later events written at once; only the rest is iterated over then."""
        framing = self._framing

        def deliver(batch: Sequence[Shared]) -> Sequence[Shared]:
            if framing is None:
                write([item.frame for item in batch])
                return ()
            budget = TimeBudget()
            frames = []
            try:
                for item in batch:
                    if budget.is_spent():
                        # The watch's own task sends the batch. The events keep the frames made so far.
                        return batch
                    frames.append(item.framed(framing))
            except Exception:  # noqa: BLE001 - it is raised again in the watch's own task, not in the cache's
                return batch
            write(frames)
            return ()

        self._watcher.deliver_to(deliver)

    def __aiter__(self) -> Events:
        return self._events

    def __anext__(self) -> Awaitable[Sequence[Event]]:
        return self._events.__anext__()

    async def aclose(self) -> None:
        """End the watch."""
        await close(self._events)


async def reframed(events: Events, framing: Framing) -> Events:
    """Yield events in another encoding."""

    def frame(item: Event) -> bytes:
        return item.line.framed(framing) if isinstance(item.line, Shared) else framing(item.type, item.raw)

    budget = TimeBudget()
    try:
        async for batch in events:
            framed = []
            for item in batch:
                await budget.checkpoint()
                framed.append(Event(item.type, item.raw, frame(item)))
            yield framed
    finally:
        await close(events)


async def follow(row: AnyResource, watcher: Watcher, terms: WatchOptions) -> Events:
    """Yield batches of events until the time is over or the watcher lost track."""
    loop = asyncio.get_running_loop()
    end = loop.time() + terms.seconds
    pause = BOOKMARK_SECONDS if terms.bookmarks else terms.seconds
    timer = loop.call_at(min(end, loop.time() + pause), watcher.wake)
    marked = not terms.marked
    try:
        while True:
            if not marked and watcher.synced:
                marked = True
                yield (bookmark(row, watcher.revision, initial=True),)
            batch = await watcher.batch()
            if batch:
                yield [Event(item.type.value, item.raw, item) for item in batch]
                continue
            if watcher.closed or loop.time() >= end:
                return
            timer = loop.call_at(min(end, loop.time() + pause), watcher.wake)
            yield (bookmark(row, watcher.revision),)
    except Expired as error:
        yield (error_event(error),)
    finally:
        timer.cancel()
        watcher.close()


async def error_stream(error: StatusError) -> Events:
    """Yield nothing but an error."""
    yield (error_event(error),)


async def close(events: Events) -> None:
    """End a watch before its time."""
    end = getattr(events, "aclose", None)
    if end is not None:
        await end()
