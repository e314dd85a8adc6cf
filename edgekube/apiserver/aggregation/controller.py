"""Tracks which extension API server serves each group version, and reports its availability."""

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from edgekube.api.errors import Expired, NotFound, StatusError, Timeout
from edgekube.api.helpers.conditions import conditions_with
from edgekube.api.kinds.apiregistration_v1 import API_SERVICES
from edgekube.apiserver.aggregation.availability import LOCAL, Availability, AvailabilityProber
from edgekube.apiserver.aggregation.extension_server import ExtensionServer, extension_server_of
from edgekube.apiserver.aggregation.openapi import OpenApiDocument, OpenApiDownloader
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import SERVER_USER
from edgekube.apiserver.cache.loop_errors import LoopErrors
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.discovery.documents import ExtensionGroupVersion
from edgekube.apiserver.discovery.priorities import Priority
from edgekube.apiserver.registry.registry import Registry
from edgekube.apiserver.registry.subresource_strategy import STATUS
from edgekube.apiserver.registry.write_request import WriteRequest
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.lib.clock import format_time, utcnow
from edgekube.lib.json_types import JsonObject
from edgekube.lib.metrics import MetricFamily, Sample
from edgekube.lib.tasks import TaskGroup

log = logging.getLogger(__name__)

PROBE_SECONDS = 20.0
"""The interval between probes of an available extension API server."""
UNAVAILABLE_PROBE_SECONDS = 1.0
"""The interval between probes of an unavailable extension API server."""
OPENAPI_REFRESH_SECONDS = 60.0
"""The interval between downloads of a server's OpenAPI document while its resources do not change."""
OPENAPI_PATH = "/openapi/v3"


@dataclass(slots=True)
class TrackedExtension:
    """An extension API server and the result of its most recent probe."""

    remote: ExtensionServer
    availability: Availability | None = None
    resources: Sequence[JsonObject] = ()
    document: OpenApiDocument | None = None
    """The most recently downloaded OpenAPI document."""
    document_fetched_at: float = 0.0
    """The event loop time of the last download, in seconds. It is 0 before the first download."""
    outages: int = 0
    """The number of times that the server has become unavailable."""
    priority: Priority = (0, 0)


class ApiServiceController:
    """Watches APIServices and maps each group version to its extension API server."""

    def __init__(
        self,
        caches: WatchCaches,
        registry: Registry,
        prober: AvailabilityProber,
        *,
        deleted: Callable[[], None],
        errors: ObjectErrors,
    ) -> None:
        self._errors = LoopErrors(errors, caches, resource=API_SERVICES)
        self._caches = caches
        self._registry = registry
        self._prober = prober
        self._documents = OpenApiDownloader(prober)
        self._deleted = deleted
        self._extensions: dict[tuple[str, str], TrackedExtension] = {}
        self._group = TaskGroup()
        self._probing: dict[str, asyncio.Task[None]] = {}
        self.generation = 0
        """A counter that increases whenever the set of aggregated APIs changes."""

    def find(self, path: str) -> TrackedExtension | None:
        """Return the extension API server that serves a URL path, or None if the path is served locally.

        An extension API server serves the paths below `/apis/<group>/<version>` for its group version. It
        also serves the OpenAPI v3 document of that group version, unless it has only a v2 document.
        """
        if not self._extensions:
            return None
        parts = path.removeprefix(OPENAPI_PATH).split("/", 4)
        if len(parts) < 4 or parts[1] != "apis":
            return None
        found = self._extensions.get((parts[2], parts[3]))
        if (
            found is not None
            and found.document
            and found.document.converted_v3
            and path.startswith(OPENAPI_PATH)
        ):
            # The extension has no OpenAPI v3 document, so this server serves one converted from v2.
            return None
        return found

    def documents(self) -> Sequence[OpenApiDocument]:
        """Return the OpenAPI documents of extension API servers."""
        return [
            extension.document
            for _, extension in sorted(self._extensions.items())
            if extension.document is not None
        ]

    def extensions(self) -> Sequence[ExtensionGroupVersion]:
        """Return the group versions that extension API servers serve, for the discovery documents."""
        return [
            ExtensionGroupVersion(
                group=group,
                version=version,
                resources=tuple(extension.resources),
                fresh=extension.availability is not None and extension.availability.available,
                priority=extension.priority,
            )
            for (group, version), extension in self._extensions.items()
        ]

    def collect(self) -> Iterator[MetricFamily]:
        """Yield the availability of the extension API servers under kube-aggregator's metric names."""
        probed = [(each, each.availability) for each in self._extensions.values() if each.availability]
        yield MetricFamily(
            "aggregator_unavailable_apiservice",
            "gauge",
            "1 if the APIService is unavailable, otherwise 0.",
            ("name",),
            [Sample((each.remote.name,), int(not state.available)) for each, state in probed],
        )
        yield MetricFamily(
            "aggregator_unavailable_apiservice_total",
            "counter",
            "Number of times that the APIService has become unavailable.",
            ("name",),
            [Sample((each.remote.name,), each.outages) for each, _ in probed],
        )

    async def load(self) -> None:
        """Load the stored APIServices. Call this before serving the first request."""
        for api_service in await self._registry.storage.all(API_SERVICES):
            with self._errors.isolate(api_service["metadata"]["name"]):
                self._track(api_service)

    async def run(self) -> None:
        """Watch the APIServices and probe their servers until cancelled."""
        async with self._group:
            while True:
                with suppress(Expired, Timeout):
                    await self._watch()

    async def _watch(self) -> None:
        cache = await self._caches.fresh(API_SERVICES)
        with cache.watch(None) as watcher:
            for key, extension in tuple(self._extensions.items()):
                # The APIService was deleted while no watch was running.
                if cache.get("", extension.remote.name) is None:
                    self._untrack(key, extension.remote.name)
            async for event in watcher:
                with self._errors.isolate(event.entry.name):
                    api_service = msgspec.json.decode(event.entry.raw)
                    if event.type.value == "DELETED":
                        self._forget(api_service)
                        self._deleted()
                    else:
                        await self._reconcile(api_service)

    async def _reconcile(self, api_service: JsonObject) -> None:
        if not self._track(api_service):
            await self._mark_local_available(api_service)
            return
        name = api_service["metadata"]["name"]
        task = self._probing.get(name)
        if task is None or task.done():
            self._probing[name] = self._group.create_task(
                self._probe_periodically(name), name=f"probe-{name}"
            )

    def _track(self, api_service: JsonObject) -> bool:
        """Record the extension API server that an APIService points to, and return whether there is one."""
        remote = extension_server_of(api_service)
        if remote is None:
            self._forget(api_service)
            return False
        key = (remote.group, remote.version)
        before = self._extensions.get(key)
        if before is None or before.remote != remote:
            self._extensions[key] = TrackedExtension(
                remote,
                None,
                before.resources if before else (),
                before.document if before else None,
            )
            self.generation += 1
            self._stop_probing(remote.name)
        priority = (api_service["spec"]["groupPriorityMinimum"], api_service["spec"]["versionPriority"])
        if self._extensions[key].priority != priority:
            self._extensions[key].priority = priority
            self.generation += 1
        return True

    def _forget(self, api_service: JsonObject) -> None:
        spec = api_service["spec"]
        self._untrack((spec.get("group", ""), spec["version"]), api_service["metadata"]["name"])

    def _untrack(self, key: tuple[str, str], name: str) -> None:
        self._stop_probing(name)
        if self._extensions.pop(key, None) is not None:
            self.generation += 1

    def _stop_probing(self, name: str) -> None:
        if task := self._probing.pop(name, None):
            self._group.cancel(task)

    async def _probe_periodically(self, name: str) -> None:
        """Probe an extension API server periodically until its APIService is deleted."""
        while extension := next(
            (tracked for tracked in self._extensions.values() if tracked.remote.name == name), None
        ):
            try:
                with self._errors.isolate(name):
                    await self._probe(extension)
            except NotFound:
                return
            except (StatusError, StoreUnavailable) as error:
                log.warning("cannot check the availability of APIService %s: %s", name, error)
            available = extension.availability is not None and extension.availability.available
            await asyncio.sleep(PROBE_SECONDS if available else UNAVAILABLE_PROBE_SECONDS)

    async def _probe(self, extension: TrackedExtension) -> None:
        availability = await self._prober.probe(extension.remote)
        before = extension.availability
        extension.availability = availability
        if not availability.available and (before is None or before.available):
            extension.outages += 1
        if availability.resources is not None:
            extension.resources = availability.resources
        if before != availability:
            self.generation += 1
        await self._write_condition(extension.remote.name, availability)
        now = asyncio.get_running_loop().time()
        if availability.available and (
            before != availability or now - extension.document_fetched_at >= OPENAPI_REFRESH_SECONDS
        ):
            extension.document = await self._documents.fetch(extension.remote, extension.document)
            extension.document_fetched_at = now

    async def _mark_local_available(self, api_service: JsonObject) -> None:
        try:
            await self._write_condition(api_service["metadata"]["name"], LOCAL)
        except (StatusError, StoreUnavailable) as error:
            log.warning("cannot mark APIService %s as available: %s", api_service["metadata"]["name"], error)

    async def _write_condition(self, name: str, availability: Availability) -> None:
        """Update the APIService's Available condition if it has changed."""
        target = RequestTarget(API_SERVICES, "", name, "status")
        stored = await self._registry.storage.find(API_SERVICES, target.key)
        if stored is None:
            return
        now = format_time(utcnow())
        status = stored.get("status") or {}
        if conditions_with(status, availability.condition(), now=now)[-1] in (status.get("conditions") or ()):
            return

        def update(tree: JsonObject) -> JsonObject:
            conditions = conditions_with(tree.get("status"), availability.condition(), now=now)
            return {**tree, "status": {**(tree.get("status") or {}), "conditions": conditions}}

        await self._registry.guaranteed_update(
            WriteRequest(target=target, user=SERVER_USER), update, strategy=STATUS
        )
