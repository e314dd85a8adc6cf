"""Turns a watcher into a stream of events with bookmarks and a timeout.

See "API Concepts" in the Kubernetes documentation.
"""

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
from edgekube.apiserver.cache.watcher import BATCH_BYTES
from edgekube.lib.time_budget import TimeBudget

BOOKMARK_SECONDS = 60.0
LARGE_BATCH_BYTES = 2 * BATCH_BYTES
"""Watches take larger batches one after another."""
INITIAL_EVENTS_END = {"k8s.io/initial-events-end": "true"}


def bookmark(resource: AnyResource, revision: int, *, initial: bool = False) -> Event:
    """Return a BOOKMARK event for a revision.

    Args:
        initial: Whether the bookmark marks the end of the initial events (KEP-3157).
    """
    metadata: dict[str, object] = {"resourceVersion": str(revision), "creationTimestamp": None}
    if initial:
        metadata["annotations"] = INITIAL_EVENTS_END
    tree = {"kind": resource.kind, "apiVersion": resource.api_version, "metadata": metadata}
    return Event("BOOKMARK", msgspec.json.encode(tree))


def error_event(error: StatusError) -> Event:
    """Return the ERROR event that ends a watch."""
    return Event("ERROR", msgspec.json.encode(error.tree()))


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchOptions:
    """The options of a watch.

    `seconds` is its timeout, and `bookmarks` enables periodic bookmarks. `mark_initial_events_end` sends a
    bookmark after the initial events.
    """

    seconds: float
    bookmarks: bool = False
    mark_initial_events_end: bool = False


class WatchStream:
    """A stream that passes events from the watch cache to a client without converting them.

    The events can be written directly to the client's connection, without waking an asyncio task for each
    event.
    """

    def __init__(self, resource: AnyResource, watcher: Watcher, options: WatchOptions) -> None:
        self._events = follow(resource, watcher, options)
        self._watcher = watcher
        self._framing: Framing | None = None

    def reframe(self, framing: Framing) -> None:
        """Encode the events with the function `framing` instead of as JSON lines.

        Call this before reading the first event.
        """
        self._events = reframed(self._events, framing)
        self._framing = framing

    def deliver_to(
        self, write: Callable[[Sequence[bytes]], bool], *, on_overflow: Callable[[], None]
    ) -> None:
        """Encode future watch events and pass their bytes directly to the callback `write`.

        Iterating over this stream then yields only the events that could not be delivered to the callback.
        The callback returns False to decline a batch. See `Watcher.deliver_to` for `on_overflow`.
        """
        framing = self._framing

        def deliver(batch: Sequence[Shared]) -> Sequence[Shared]:
            if framing is None:
                return () if write([item.frame for item in batch]) else batch
            budget = TimeBudget()
            frames = []
            try:
                for item in batch:
                    if budget.is_spent():
                        # Leave the batch to the watch's own task. The events cache the frames encoded so far.
                        return batch
                    frames.append(item.framed(framing))
            except Exception:  # noqa: BLE001 - raised again in the watch's own task, instead of in the cache's task
                return batch
            return () if write(frames) else batch

        self._watcher.deliver_to(deliver, on_overflow=on_overflow)

    def __aiter__(self) -> Events:
        return self._events

    def __anext__(self) -> Awaitable[Sequence[Event]]:
        return self._events.__anext__()

    async def aclose(self) -> None:
        """Close the watch."""
        self._watcher.close()  # The generator does that only if it has started.
        await close(self._events)


@dataclass(frozen=True, slots=True)
class DerivedEvents:
    """The events that a generator derives from the stream `source`. Closing them also closes the source.

    A generator that has not started does not run its `finally` block. A watch that fails before its first
    event would therefore stay in the watch cache permanently.
    """

    events: Events
    source: Events

    def __aiter__(self) -> Events:
        return self

    def __anext__(self) -> Awaitable[Sequence[Event]]:
        return self.events.__anext__()

    async def aclose(self) -> None:
        """Close the generator and its source."""
        try:
            await close(self.events)
        finally:
            await close(self.source)


async def reframed(events: Events, framing: Framing) -> Events:
    """Yield the given watch events, encoded by the function `framing`, for example in protobuf."""

    def frame(item: Event) -> bytes:
        return item.line.framed(framing) if isinstance(item.line, Shared) else framing(item.type, item.raw)

    budget = TimeBudget()
    try:
        async for batch in events:
            framed = []
            for item in batch:
                await budget.checkpoint()
                framed.append(Event(item.type, item.raw, frame(item), item.source_bytes))
            yield framed
            del batch, framed, item  # An idle watch must not keep its last events in memory.
    finally:
        await close(events)


async def follow(resource: AnyResource, watcher: Watcher, options: WatchOptions) -> Events:
    """Yield batches of events and bookmarks until the watch times out, is closed or expires.

    An expired watch ends with an ERROR event. The watcher is always closed at the end.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + options.seconds
    interval = BOOKMARK_SECONDS if options.bookmarks else options.seconds
    timer = loop.call_at(min(deadline, loop.time() + interval), watcher.wake)
    initial_end_sent = not options.mark_initial_events_end
    try:
        while True:
            if not initial_end_sent and watcher.synced:
                initial_end_sent = True
                yield (bookmark(resource, watcher.revision, initial=True),)
            batch = await watcher.batch()
            if batch:
                if sum(item.size for item in batch) > LARGE_BATCH_BYTES:
                    await watcher.pace()
                yield [Event(item.type.value, item.raw, item, item.size) for item in batch]
                del batch  # An idle watch must not keep its last events in memory.
                continue
            if watcher.closed or loop.time() >= deadline:
                return
            timer = loop.call_at(min(deadline, loop.time() + interval), watcher.wake)
            yield (bookmark(resource, watcher.revision),)
    except Expired as error:
        yield (error_event(error),)
    finally:
        timer.cancel()
        watcher.close()


async def error_stream(error: StatusError) -> Events:
    """Yield a single ERROR event."""
    yield (error_event(error),)


async def close(events: Events) -> None:
    """Close a stream of watch events early."""
    aclose = getattr(events, "aclose", None)
    if aclose is not None:
        await aclose()
