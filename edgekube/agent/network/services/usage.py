"""Track which Services this node uses, so that it receives only the endpoints that it needs.

The endpoints come from the hub, the server component that talks to agents. For the overall design, see
`edgekube.api.edge.endpoints_on_demand`.

A DNS query or a connection counts as a use. If a Service's endpoints are sent on demand, its first use waits
until they arrive. The DNS response is delayed, or the connection proceeds when the client retransmits its
SYN. If the hub does not respond, the node uses the Service's endpoint sample, a subset of its endpoints.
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

from edgekube.agent.network.services.plan import Rules
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.resource import Key, Object, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.reconcile import Controller
from edgekube.lib.aio import Signal
from edgekube.lib.filesystem.checked import StateFile
from edgekube.lib.tasks import time_limit

log = logging.getLogger(__name__)

WAIT_SECONDS = 1.8
"""The timeout for the hub's response.

This is below resolver timeouts and the time of TCP's third SYN.
"""
WATCH_SECONDS = 3600.0
"""The time after a use at which the node starts to watch for the next use."""
FORGET_SECONDS = 26 * 3600.0
"""A Service counts as unused after this time without a use. A daily job therefore keeps its Services."""
SAVE_SECONDS = 10.0
_FILE = Key("", "")


class UsageReporter(Protocol):
    """The interface through which the node reports to the server which Services it uses."""

    @property
    def connected(self) -> bool:
        """Whether the node is currently connected to a server's MQTT broker."""
        ...

    def used_services(self, services: Collection[Key] | None) -> None:
        """Report to the server which Services' endpoints this node needs. None means all Services."""
        ...


def needs_other_nodes(service: core_v1.Service) -> bool:
    """Return whether this node may send a Service's connections to endpoints on other nodes."""
    spec = service.spec
    is_internal = spec.type in {"", "ClusterIP"} and spec.cluster_ip != "None" and not spec.external_ips
    return not (is_internal and spec.internal_traffic_policy == "Local")


class ServiceUsage:
    """Tracks which Services this node uses, and saves their names in `file`.

    For some Services, the server sends only a sample of the endpoints until the node uses the Service. This
    class stores the sample as EndpointSlices in the node's copy of the cluster state, and removes it when the
    node receives all of the Service's endpoints.
    """

    def __init__(self, cache: ClusterCache, reporter: UsageReporter, *, node_name: str, file: Path) -> None:
        self.handlers: list[Callable[[Key], None]] = []
        """Callbacks that are called with the key of a Service whose rules must be refreshed.
        """
        self._cache = cache
        self._reporter = reporter
        self._node_name = node_name
        self._file = StateFile(file, list[Key])
        self._controller: Controller[Key] = Controller("service-usage", self)
        self._now = asyncio.get_running_loop().time
        self._used = dict.fromkeys(
            (*(self._file.load() or ()), *map(key_of, cache.endpoint_subscriptions)),
            self._now(),
        )
        """The time of the last observed use of each Service."""
        self._watched_again: set[Key] = set()
        self._awaited: set[Key] = set()
        self._unwritten: set[Key] = set()
        """The Services whose connections the kernel may still be dropping while they wait for endpoints."""
        self._sampled: dict[Key, list[Key]] = {}
        self._uses_all = False
        self._written = Signal()
        reporter.used_services(self._used)
        cache.endpoint_samples.subscribe(self._demand_changed)
        cache.endpoint_subscriptions.subscribe(self._demand_changed)

    async def run(self) -> None:
        """Run the timers for the Services that this node uses, until canceled.

        The timers end waits for endpoints that do not arrive, and expire Services that are no longer used.
        """
        for key in self._used:
            self._controller.queue.add(key)
        await self._controller.run()

    def use_all(self) -> None:
        """Request the endpoints of all Services, instead of only those that this node uses.

        Call this if the node cannot observe which Services receive connections.
        """
        self._uses_all = True
        self._reporter.used_services(None)

    def use(self, key: Key) -> None:
        """Record that this node used a Service, through a DNS query or a connection."""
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
        """Return False while a Service that this node used still waits for its endpoints or its rules."""
        return key not in self._unwritten

    async def wait_ready(self, key: Key) -> None:
        """Wait until this node has the endpoints of the Service `key` and has programmed its rules.

        The wait ends after at most `WAIT_SECONDS` plus half a second.
        """
        with suppress(TimeoutError):
            async with time_limit(WAIT_SECONDS + 0.5):
                await self._written.until(lambda: self.is_ready(key))
        self._unwritten.discard(key)

    def adjust(self, key: Key, rules: Rules) -> Rules:
        """Return a Service's forwarding rules, adapted if the server sends its endpoints on demand.

        While the node waits for the Service's endpoints, the rules drop packets, so that clients retransmit
        them. While the node checks whether the Service is in use, the rules also make the kernel report new
        connections to the agent.
        """
        if self._is_held(key):
            rules = {
                frontend: replace(rule, backends=(), internal_backends=(), drop_without_backends=True)
                for frontend, rule in rules.items()
            }
        if self._is_watched(key):
            rules = {frontend: replace(rule, watched=True) for frontend, rule in rules.items()}
        return rules

    def rules_written(self) -> None:
        """Record that the service proxy has written all current forwarding rules to the kernel.

        This includes the rules that the `adjust` method modified for Services whose endpoints are sent on
        demand.
        """
        self._unwritten = set(filter(self._is_held, self._unwritten))
        self._written.notify()

    async def reconcile(self, key: Key) -> float | None:
        """Process the timers of a Service that this node uses, or save the list of such Services.

        The timers end the wait for the Service's endpoints, and expire a Service that is no longer used. The
        list is saved to disk if `key` is the special key `_FILE`.

        Returns:
            The number of seconds until the next call, or None if no call is needed.
        """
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
                # The node always receives its own endpoints, so remove them from the sample.
                others = tuple(e for e in each.endpoints if e.node_name != self._node_name)
                cache.endpoint_slices.set(msgspec.structs.replace(each, endpoints=others))
        self._notify(key)

    def _report(self) -> None:
        self._reporter.used_services(None if self._uses_all else self._used)
        self._controller.queue.add_after(_FILE, SAVE_SECONDS)

    def _notify(self, key: Key) -> None:
        for handler in self.handlers:
            handler(key)


def _save(file: StateFile[list[Key]], used: list[Key]) -> None:
    try:
        file.save(used)
    except OSError as error:
        log.warning(
            "cannot write the list of Services that this node uses to %s: %s", file.path, error.strerror
        )
