"""
Which Services this node uses, so that the hub sends their endpoints (see `control.on_demand`).

A DNS query or a connection is a use. The first one of a Service on demand waits for the endpoints: the query for its
answer, the connection for its next SYN. If the hub does not answer, the Service's sample serves.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Protocol

import msgspec

from edgekube.api.resource import Key, Object, key_of
from edgekube.api.types import core_v1
from edgekube.control.reconcile import Controller
from edgekube.lib.aio import Signal
from edgekube.lib.filesystem.files import write_unsynced
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.node_state.cluster_cache import ClusterCache
from edgekube.proxy.services.plan import Rules

log = logging.getLogger(__name__)

WAIT_SECONDS = 1.8
"""For the hub's answer: less than resolvers wait, and than TCP does for its third SYN."""
WATCH_SECONDS = 3600.0
FORGET_SECONDS = 26 * 3600.0
"""After a use the next is looked out for, and without one the Service is unused; a daily job keeps its Services."""
SAVE_SECONDS = 10.0
_FILE = Key("", "")


class UsageReporter(Protocol):
    """The link to the hub."""

    @property
    def connected(self) -> bool:
        """Whether there is a broker now."""
        ...

    def used_services(self, services: Collection[Key] | None) -> None:
        """Report the Services whose endpoints this node needs; None: all."""
        ...


def needs_other_nodes(service: core_v1.Service) -> bool:
    """Tell whether endpoints of other nodes may get a Service's connections from this one."""
    spec = service.spec
    is_internal = spec.type in {"", "ClusterIP"} and spec.cluster_ip != "None" and not spec.external_ips
    return not (is_internal and spec.internal_traffic_policy == "Local")


class ServiceUsage:
    """Keeps the used Services in `file`, and samples among the cache's slices while they are all there is."""

    def __init__(self, cache: ClusterCache, reporter: UsageReporter, *, node_name: str, file: Path) -> None:
        self.handlers: list[Callable[[Key], None]] = []
        """Called when a Service is to be treated otherwise."""
        self._cache = cache
        self._reporter = reporter
        self._node_name = node_name
        self._file = file
        self._controller: Controller[Key] = Controller("service-usage", self)
        self._now = asyncio.get_running_loop().time
        self._used = dict.fromkeys((*_load(file), *map(key_of, cache.endpoint_subscriptions)), self._now())
        """When each was last noticed."""
        self._watched_again: set[Key] = set()
        self._awaited: set[Key] = set()
        self._unwritten: set[Key] = set()
        """Services whose connections the kernel may still be holding."""
        self._sampled: dict[Key, list[Key]] = {}
        self._uses_all = False
        self._written = Signal()
        reporter.used_services(self._used)
        cache.endpoint_samples.subscribe(self._demand_changed)
        cache.endpoint_subscriptions.subscribe(self._demand_changed)

    async def run(self) -> None:
        """End waits and forget what is unused, until cancelled."""
        for key in self._used:
            self._controller.queue.add(key)
        await self._controller.run()

    def use_all(self) -> None:
        """Ask for all endpoints: connections cannot be noticed."""
        self._uses_all = True
        self._reporter.used_services(None)

    def use(self, key: Key) -> None:
        """Note that a Service is used."""
        if not self._is_watched(key):
            return
        if self._is_held(key):
            self._unwritten.add(key)
            if self._reporter.connected:
                self._awaited.add(key)
        is_new = key not in self._used
        self._used[key] = self._now()
        self._watched_again.discard(key)
        if is_new:
            self._report()
        self._controller.queue.add_after(key, WAIT_SECONDS)
        self._notify(key)

    def is_ready(self, key: Key) -> bool:
        """Tell whether a Service that was used has its endpoints and its rules."""
        return key not in self._unwritten

    async def wait_ready(self, key: Key) -> None:
        """Wait for that, a little longer than WAIT_SECONDS at most."""
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_SECONDS + 0.5):
                await self._written.until(lambda: self.is_ready(key))
        self._unwritten.discard(key)

    def adjust(self, key: Key, rules: Rules) -> Rules:
        """Return a Service's rules as they are to be programmed."""
        if self._is_held(key):
            rules = {
                frontend: replace(rule, backends=(), internal_backends=(), drop_without_backends=True)
                for frontend, rule in rules.items()
            }
        if self._is_watched(key):
            rules = {frontend: replace(rule, watched=True) for frontend, rule in rules.items()}
        return rules

    def rules_written(self) -> None:
        """Note that the kernel has all rules as `adjust` returns them now."""
        self._unwritten = set(filter(self._is_held, self._unwritten))
        self._written.notify()

    async def reconcile(self, key: Key) -> float | None:
        """Take the next step that time brings for a used Service, or write the file."""
        if key == _FILE:
            await asyncio.to_thread(_save, self._file, sorted(self._used))
            return None
        age = self._now() - self._used.get(key, -math.inf)
        if key in self._awaited:
            self._awaited.discard(key)
            self._notify(key)
        if age < WATCH_SECONDS:
            return WATCH_SECONDS - age
        self._notify(key)
        if age < FORGET_SECONDS and self._cache.services.get(key) is not None:
            self._watched_again.add(key)
            return FORGET_SECONDS - age
        self._watched_again.discard(key)
        self._used.pop(key, None)
        self._report()
        return None

    def _is_watched(self, key: Key) -> bool:
        return (key not in self._used or key in self._watched_again) and self._is_followed(key)

    def _is_held(self, key: Key) -> bool:
        return (
            key in self._sampled
            and (key not in self._used or key in self._awaited)
            and self._is_followed(key)
        )

    def _is_followed(self, key: Key) -> bool:
        service = self._cache.services.get(key)
        return not self._uses_all and service is not None and needs_other_nodes(service)

    def _demand_changed(self, old: Object | None, new: Object | None) -> None:
        changed = new or old
        cache = self._cache
        assert changed is not None
        key = key_of(changed)
        for part in self._sampled.pop(key, ()):
            cache.endpoint_slices.delete(part)
        sample = cache.endpoint_samples.get(key)
        if sample is not None and cache.endpoint_subscriptions.get(key) is None:
            self._sampled[key] = list(map(key_of, sample.slices))
            for each in sample.slices:
                # Of its own endpoints a node is always told.
                others = tuple(e for e in each.endpoints if e.node_name != self._node_name)
                cache.endpoint_slices.set(msgspec.structs.replace(each, endpoints=others))
        self._notify(key)

    def _report(self) -> None:
        self._reporter.used_services(None if self._uses_all else self._used)
        self._controller.queue.add_after(_FILE, SAVE_SECONDS)

    def _notify(self, key: Key) -> None:
        for handler in self.handlers:
            handler(key)


def _load(file: Path) -> list[Key]:
    try:
        return decode_json(file.read_bytes(), list[Key])
    except (OSError, MalformedData):
        return []


def _save(file: Path, used: list[Key]) -> None:
    try:
        write_unsynced(file, msgspec.json.encode(used))
    except OSError as error:
        log.warning("cannot write %s: %s", file, error.strerror)
