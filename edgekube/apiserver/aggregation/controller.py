"""The APIService controller: routes group versions to extension API servers and reports their availability."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from edgekube.api.errors import Expired, NotFound, StatusError, Timeout
from edgekube.api.kinds.apiregistration_v1 import API_SERVICES
from edgekube.apiserver.aggregation.availability import LOCAL, Availability, AvailabilityProber
from edgekube.apiserver.aggregation.extension_server import ExtensionServer, extension_server_of
from edgekube.apiserver.aggregation.openapi import OpenApiDocument, OpenApiDownloader
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import User
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.discovery.documents import ExtensionGroupVersion
from edgekube.apiserver.registry.registry import Registry
from edgekube.apiserver.registry.subresource_strategy import STATUS
from edgekube.apiserver.registry.write_request import WriteRequest
from edgekube.lib.clock import format_time, utcnow
from edgekube.lib.json_types import JsonObject
from edgekube.store.base import StoreUnavailable

log = logging.getLogger(__name__)

SERVER_USER = User("system:apiserver", ("system:masters",))
PROBE_SECONDS = 20.0
UNAVAILABLE_PROBE_SECONDS = 1.0
"""Seconds between probes of an available and of an unavailable extension API server."""
DOCUMENT_SECONDS = 60.0
"""Until its OpenAPI is read again, while what it serves does not change."""
OPENAPI_PATH = "/openapi/v3"


@dataclass(slots=True)
class TrackedExtension:
    """An extension API server with the result of the last probe."""

    remote: ExtensionServer
    finding: Availability | None = None
    resources: Sequence[JsonObject] = ()
    document: OpenApiDocument | None = None
    """Its OpenAPI document, as last downloaded."""
    looked: float = 0.0
    """When that was (the loop's clock); 0: never."""


class ApiServiceController:
    """Follows APIServices and finds the extension API server of each group version."""

    def __init__(
        self,
        caches: WatchCaches,
        registry: Registry,
        prober: AvailabilityProber,
        *,
        deleted: Callable[[], None],
    ) -> None:
        self._caches = caches
        self._registry = registry
        self._prober = prober
        self._documents = OpenApiDownloader(prober)
        self._deleted = deleted
        self._extended: dict[tuple[str, str], TrackedExtension] = {}
        self._probing: dict[str, asyncio.Task[None]] = {}
        self.generation = 0
        """Counts changes of what is served."""

    def find(self, path: str) -> TrackedExtension | None:
        """Return the extension API server of `/apis/<group>/<version>…` or of its OpenAPI document; None: this server."""
        if not self._extended:
            return None
        parts = path.removeprefix(OPENAPI_PATH).split("/", 4)
        if len(parts) < 4 or parts[1] != "apis":
            return None
        found = self._extended.get((parts[2], parts[3]))
        if found is not None and found.document and found.document.whole and path.startswith(OPENAPI_PATH):
            # It has none of its own: ours is made of the older one it has.
            return None
        return found

    def documents(self) -> Sequence[OpenApiDocument]:
        """Return the OpenAPI documents of extension API servers."""
        return [extended.document for extended in self._extended.values() if extended.document is not None]

    def extensions(self) -> Sequence[ExtensionGroupVersion]:
        """Return the group versions of extension API servers for discovery."""
        return [
            ExtensionGroupVersion(
                group=group,
                version=version,
                resources=tuple(extended.resources),
                fresh=extended.finding is not None and extended.finding.available,
            )
            for (group, version), extended in self._extended.items()
        ]

    async def load(self) -> None:
        """Read the APIServices before the first request."""
        for api_service in await self._registry.storage.all(API_SERVICES):
            self._note(api_service)

    async def run(self) -> None:
        """Follow the APIServices until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                with suppress(Expired, Timeout):
                    await self._follow(group)

    async def _follow(self, group: asyncio.TaskGroup) -> None:
        cache = await self._caches.fresh(API_SERVICES)
        with cache.watch(None) as watcher:
            for key, extended in tuple(self._extended.items()):
                # It went while nobody watched.
                if cache.get("", extended.remote.name) is None:
                    self._lose(key, extended.remote.name)
            async for event in watcher:
                api_service = msgspec.json.decode(event.entry.raw)
                if event.type.value == "DELETED":
                    self._forget(api_service)
                    self._deleted()
                    continue
                if not self._note(api_service):
                    await self._local(api_service)
                    continue
                task = self._probing.get(event.entry.name)
                if task is None or task.done():
                    name = event.entry.name
                    self._probing[name] = group.create_task(self._watch_over(name), name=f"probe-{name}")

    def _note(self, api_service: JsonObject) -> bool:
        """Record which server serves a group version; False when it is this one."""
        remote = extension_server_of(api_service)
        if remote is None:
            self._forget(api_service)
            return False
        key = (remote.group, remote.version)
        before = self._extended.get(key)
        if before is None or before.remote != remote:
            self._extended[key] = TrackedExtension(
                remote,
                None,
                before.resources if before else (),
                before.document if before else None,
            )
            self.generation += 1
            self._stop(remote.name)
        return True

    def _forget(self, api_service: JsonObject) -> None:
        spec = api_service["spec"]
        self._lose((spec.get("group", ""), spec["version"]), api_service["metadata"]["name"])

    def _lose(self, key: tuple[str, str], name: str) -> None:
        self._stop(name)
        if self._extended.pop(key, None) is not None:
            self.generation += 1

    def _stop(self, name: str) -> None:
        if task := self._probing.pop(name, None):
            task.cancel()

    async def _watch_over(self, name: str) -> None:
        """Probe an extension API server until its APIService is gone."""
        while extended := next((one for one in self._extended.values() if one.remote.name == name), None):
            try:
                await self._probe(extended)
            except NotFound:
                return
            except (StatusError, StoreUnavailable) as error:
                log.warning("APIService %s: %s", name, error)
            except Exception:
                # One extension server that breaks us must not stop the others.
                log.exception("APIService %s", name)
            good = extended.finding is not None and extended.finding.available
            await asyncio.sleep(PROBE_SECONDS if good else UNAVAILABLE_PROBE_SECONDS)

    async def _probe(self, extended: TrackedExtension) -> None:
        finding = await self._prober.probe(extended.remote)
        before = extended.finding
        extended.finding = finding
        if finding.resources is not None:
            extended.resources = finding.resources
        if before != finding:
            self.generation += 1
        await self._tell(extended.remote.name, finding)
        now = asyncio.get_running_loop().time()
        if finding.available and (before != finding or now - extended.looked >= DOCUMENT_SECONDS):
            extended.document = await self._documents.fetch(extended.remote, extended.document)
            extended.looked = now

    async def _local(self, api_service: JsonObject) -> None:
        try:
            await self._tell(api_service["metadata"]["name"], LOCAL)
        except (StatusError, StoreUnavailable) as error:
            log.warning("APIService %s: %s", api_service["metadata"]["name"], error)

    async def _tell(self, name: str, finding: Availability) -> None:
        """Write the condition, if it is another one."""
        target = RequestTarget(API_SERVICES, "", name, "status")
        stored = await self._registry.storage.find(API_SERVICES, target.key)
        if stored is None:
            return
        old = _available(stored)
        desired = finding.condition(old, format_time(utcnow()))
        if old == desired:
            return

        def update(tree: JsonObject) -> JsonObject:
            others = [
                c for c in (tree.get("status") or {}).get("conditions") or () if c["type"] != "Available"
            ]
            return {**tree, "status": {**(tree.get("status") or {}), "conditions": [*others, desired]}}

        await self._registry.guaranteed_update(
            WriteRequest(target=target, user=SERVER_USER), update, part=STATUS
        )


def _available(api_service: JsonObject) -> JsonObject | None:
    conditions = (api_service.get("status") or {}).get("conditions") or ()
    return next((condition for condition in conditions if condition["type"] == "Available"), None)
