"""The CustomResourceDefinition controller: accepts names, serves established kinds, deletes the objects of deleted ones."""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import msgspec

from edgekube.api.cel import compiled_rules
from edgekube.api.custom_resources import ANY_OBJECT, Rules
from edgekube.api.errors import Expired, NotFound, StatusError, Timeout
from edgekube.api.kinds.apiextensions_v1 import CUSTOM_RESOURCE_DEFINITIONS as DEFINITIONS
from edgekube.api.resource import AnyResource, Key
from edgekube.api.scheme import Scheme
from edgekube.api.structural import without_descriptions
from edgekube.apiserver.apiextensions import crd_status
from edgekube.apiserver.apiextensions.resources import fingerprint, rows_of, storage_version
from edgekube.apiserver.base.offload import Offload
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import User
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.registry.deletion import DeleteOptions
from edgekube.apiserver.registry.registry import Registry
from edgekube.apiserver.registry.subresource_strategy import STATUS
from edgekube.apiserver.registry.versions import (
    Convert,
    ServedVersion,
    VersionRegistry,
    change_api_version,
    refuse_conversion,
)
from edgekube.apiserver.registry.write_request import WriteRequest
from edgekube.lib.clock import format_time, utcnow
from edgekube.lib.json_types import JsonObject
from edgekube.lib.workers import WorkerThreads
from edgekube.store.base import StoreUnavailable

log = logging.getLogger(__name__)

SERVER_USER = User("system:apiserver", ("system:masters",))
RETRY_SECONDS = 1.0
CLEANUP_SECONDS = 1.0
"""Until a definition that still has objects is looked at again."""

Compile = Callable[[JsonObject], Mapping[str, Rules]]
"""Returns the CEL rules of a definition's versions."""


def compile_rules(definition: JsonObject) -> Mapping[str, Rules]:
    """Compile the rules of every version that has any."""
    found = {}
    for version in definition["spec"]["versions"]:
        schema = (version.get("schema") or {}).get("openAPIV3Schema")
        if schema and (rules := compiled_rules(without_descriptions(schema))) is not None:
            found[version["name"]] = rules
    return found


Converter = Callable[[JsonObject], Convert]
"""Returns the conversion of a definition with strategy Webhook."""


@dataclass(frozen=True, slots=True)
class _ServedDefinition:
    """The scheme's rows of one definition."""

    rows: Sequence[AnyResource]
    print: bytes


class CrdController:
    """Keeps the scheme, the watch caches and the served versions in line with the definitions."""

    def __init__(
        self,
        scheme: Scheme,
        caches: WatchCaches,
        versions: VersionRegistry,
        registry: Registry,
        *,
        workers: WorkerThreads,
        compile_rules: Compile = compile_rules,
        converter: Converter | None = None,
    ) -> None:
        self._scheme = scheme
        self._caches = caches
        self._versions = versions
        self._registry = registry
        self._compile = compile_rules
        self._converter = converter
        self._workers = workers
        self._served: dict[str, _ServedDefinition] = {}
        self._cleaning: set[str] = set()

    async def load(self) -> None:
        """Serve the established definitions before the first request."""
        for definition in await self._registry.storage.all(DEFINITIONS):
            if crd_status.is_established(definition):
                await self._serve(definition)

    def schema_of(self, row: AnyResource) -> JsonObject:
        """Return a version's schema with its descriptions."""
        entry = self._caches.of(DEFINITIONS).get("", f"{row.plural}.{row.group}")
        versions = msgspec.json.decode(entry.raw)["spec"]["versions"] if entry else ()
        for version in versions:
            if version["name"] == row.version:
                schema: JsonObject = (version.get("schema") or {}).get("openAPIV3Schema") or ANY_OBJECT
                return schema
        return ANY_OBJECT

    async def run(self) -> None:
        """Follow the definitions until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                try:
                    await self._follow(group)
                except Expired:
                    continue
                except (StoreUnavailable, Timeout) as error:
                    log.warning("CustomResourceDefinitions: %s; retrying in %g s", error, RETRY_SECONDS)
                    await asyncio.sleep(RETRY_SECONDS)

    async def _follow(self, group: asyncio.TaskGroup) -> None:
        cache = await self._caches.fresh(DEFINITIONS)
        with cache.watch(None) as watcher:
            for name in [name for name in self._served if cache.get("", name) is None]:
                # It went while nobody watched.
                self._drop(name)
            async for event in watcher:
                name = event.entry.name
                if event.type.value == "DELETED":
                    self._drop(name)
                    continue
                try:
                    await self._changed(msgspec.json.decode(event.entry.raw), group)
                except StoreUnavailable:
                    raise
                except StatusError as error:
                    # Somebody was faster: the next change or start sees to it.
                    log.warning("CustomResourceDefinition %s: %s", name, error)
                except Exception:
                    # One definition that breaks us must not stop the others.
                    log.exception("CustomResourceDefinition %s", name)

    async def _changed(self, definition: JsonObject, group: asyncio.TaskGroup) -> None:
        meta = definition["metadata"]
        if "deletionTimestamp" in meta:
            if crd_status.FINALIZER in (meta.get("finalizers") or ()) and meta["name"] not in self._cleaning:
                self._cleaning.add(meta["name"])
                group.create_task(self._clean(meta["name"]), name=f"cleanup-{meta['name']}")
            return
        status = definition.get("status") or {}
        desired = crd_status.naming_status(definition, self._others(meta["name"]), format_time(utcnow()))
        definition = {**definition, "status": {**status, **desired}}
        if crd_status.is_established(definition):
            # Served before anybody is told so.
            await self._serve(definition)
        if definition["status"] != status:
            # A server that is behind must not write over a newer status; its event follows.
            await self._write_status(meta["name"], definition["status"], version=meta["resourceVersion"])

    def _others(self, name: str) -> Sequence[AnyResource]:
        own = {id(row) for row in (self._served[name].rows if name in self._served else ())}
        return [row for row in self._scheme if id(row) not in own]

    async def _serve(self, definition: JsonObject) -> None:
        name = definition["metadata"]["name"]
        mark = fingerprint(definition)
        before = self._served.get(name)
        if before is not None and before.print == mark:
            return
        offload = Offload(self._workers, SERVER_USER.name)
        offload.note_stored(msgspec.json.encode(definition))
        rules = await offload.run(self._compile, definition)
        rows = await offload.run(rows_of, definition, rules=rules)
        if "deletionTimestamp" in definition["metadata"]:
            rows = [replace(row, verbs=tuple(verb for verb in row.verbs if verb != "create")) for row in rows]
        storage = await offload.run(self._storage_row, definition, rules)
        await self._caches.serve(storage)
        for row in before.rows if before else ():
            if all((row.group, row.version, row.plural) != (r.group, r.version, r.plural) for r in rows):
                self._scheme.remove(row)
                self._versions.drop(row)
        self._view(definition, rows, storage)
        for row in rows:
            self._scheme.replace(row)
        self._served[name] = _ServedDefinition(rows, mark)

    @staticmethod
    def _storage_row(definition: JsonObject, rules: Mapping[str, Rules]) -> AnyResource:
        """Return the row objects are kept by, whether that version is served or not."""
        stored = storage_version(definition)
        every = [{**version, "served": True} for version in definition["spec"]["versions"]]
        rows = rows_of({**definition, "spec": {**definition["spec"], "versions": every}}, rules=rules)
        return next(row for row in rows if row.version == stored)

    def _view(self, definition: JsonObject, rows: Sequence[AnyResource], storage: AnyResource) -> None:
        single = len(definition["spec"]["versions"]) == 1
        stored = (definition.get("status") or {}).get("storedVersions") or ()
        if single and set(stored) <= {storage.version}:
            for row in rows:
                self._versions.drop(row)
            return
        convert: Convert = change_api_version
        if definition["spec"].get("conversion", {}).get("strategy") == "Webhook":
            convert = self._converter(definition) if self._converter else refuse_conversion
        for row in rows:
            self._versions.put(ServedVersion(row, storage, convert))

    def _drop(self, name: str) -> None:
        served = self._served.pop(name, None)
        for row in served.rows if served else ():
            self._scheme.remove(row)
            self._versions.drop(row)
            self._caches.drop(row)

    async def _clean(self, name: str) -> None:
        """Delete every object of a deleted definition, then remove its finalizer."""
        try:
            while True:
                if await self._cleaned(name):
                    break
                await asyncio.sleep(CLEANUP_SECONDS)
        finally:
            self._cleaning.discard(name)

    async def _cleaned(self, name: str) -> bool:
        try:
            definition = await self._registry.storage.find(DEFINITIONS, Key("", name))
            if definition is None or "deletionTimestamp" not in definition["metadata"]:
                return True
            left = await self._delete_objects(definition)
            now = format_time(utcnow())
            status = definition.get("status") or {}
            if left:
                text = f"CustomResource deletion is in progress: {left} left"
                desired = crd_status.terminating_status(status, "InstanceDeletionInProgress", text, now)
                if desired != status:
                    await self._write_status(name, desired)
                return False
            await self._release(name)
        except NotFound:
            return True
        except (StatusError, StoreUnavailable) as error:
            log.warning("CustomResourceDefinition %s: deleting its objects: %s", name, error)
            return False
        return True

    async def _delete_objects(self, definition: JsonObject) -> int:
        """Return how many are left, those with finalizers."""
        name = definition["metadata"]["name"]
        if name not in self._served and not crd_status.is_established(definition):
            return 0
        await self._serve(definition)
        row = self._storage_row(definition, {})
        async for obj in self._registry.storage.iterate(row, ""):
            meta = obj["metadata"]
            target = RequestTarget(row, meta.get("namespace", ""), meta["name"])
            with suppress(NotFound):
                await self._registry.delete(WriteRequest(target=target, user=SERVER_USER), DeleteOptions())
        return len(await self._registry.storage.list_stored(row, ""))

    async def _release(self, name: str) -> None:
        def released(tree: JsonObject) -> JsonObject:
            meta = tree["metadata"]
            meta["finalizers"] = [f for f in meta.get("finalizers") or () if f != crd_status.FINALIZER]
            return tree

        await self._registry.guaranteed_update(
            WriteRequest(target=RequestTarget(DEFINITIONS, "", name), user=SERVER_USER), released
        )

    async def _write_status(self, name: str, status: JsonObject, *, version: str = "") -> None:
        def update(tree: JsonObject) -> JsonObject:
            if version not in {"", tree["metadata"]["resourceVersion"]}:
                return tree
            return {**tree, "status": {**(tree.get("status") or {}), **status}}

        target = RequestTarget(DEFINITIONS, "", name, "status")
        await self._registry.guaranteed_update(
            WriteRequest(target=target, user=SERVER_USER, offload=Offload(self._workers, SERVER_USER.name)),
            update,
            part=STATUS,
        )
