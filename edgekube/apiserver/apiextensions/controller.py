"""The controller for CustomResourceDefinitions.

It accepts a definition's names and starts serving its resources. When a definition is deleted, it deletes the
custom resources first.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import msgspec

from edgekube.api.cel import compiled_rules
from edgekube.api.custom_resources import ANY_OBJECT, Rules
from edgekube.api.errors import Expired, NotFound, StatusError, Timeout, is_rejection
from edgekube.api.helpers.conditions import is_condition_true
from edgekube.api.kinds.apiextensions_v1 import CUSTOM_RESOURCE_DEFINITIONS as DEFINITIONS
from edgekube.api.resource import AnyResource, Key
from edgekube.api.scheme import Scheme
from edgekube.apiserver.apiextensions import crd_status
from edgekube.apiserver.apiextensions.resources import (
    defined_resources,
    fingerprint,
    storage_version,
    with_compact_schemas,
)
from edgekube.apiserver.base.offload import Offload
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import SERVER_USER
from edgekube.apiserver.cache import CacheEntry
from edgekube.apiserver.cache.loop_errors import LoopErrors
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
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.lib.backoff import Backoff
from edgekube.lib.clock import format_time, utcnow
from edgekube.lib.json_types import JsonObject
from edgekube.lib.problems import expected_if
from edgekube.lib.tasks import TaskGroup
from edgekube.lib.workers import WorkerThreads

log = logging.getLogger(__name__)

RETRY_SECONDS = 1.0
CLEANUP_SECONDS = 1.0
MAX_CLEANUP_SECONDS = 15.0
"""The interval between checks of a deleted definition that still has objects grows up to this time."""


def compile_rules(definition: JsonObject) -> Mapping[str, Rules]:
    """Compile a CustomResourceDefinition's CEL validation rules, and return them by version name."""
    found = {}
    for version in definition["spec"]["versions"]:
        schema = (version.get("schema") or {}).get("openAPIV3Schema")
        if schema and (rules := compiled_rules(schema)) is not None:
            found[version["name"]] = rules
    return found


Converter = Callable[[JsonObject], Convert]
"""A function that returns the converter for a definition with conversion strategy Webhook."""


@dataclass(frozen=True, slots=True)
class _ServedDefinition:
    """The API resources that this server serves for one CustomResourceDefinition."""

    resources: Sequence[AnyResource]
    storage: AnyResource
    fingerprint: bytes


class _StatusOnly(msgspec.Struct):
    status: JsonObject = msgspec.field(default_factory=dict)


def _group_of(definition_name: str) -> str:
    return definition_name.partition(".")[2]


class CrdController:
    """Keeps the scheme, watch caches and served versions in sync with CustomResourceDefinitions."""

    def __init__(
        self,
        scheme: Scheme,
        caches: WatchCaches,
        versions: VersionRegistry,
        registry: Registry,
        *,
        workers: WorkerThreads,
        errors: ObjectErrors,
        converter: Converter | None = None,
    ) -> None:
        self._scheme = scheme
        self._caches = caches
        self._versions = versions
        self._registry = registry
        self._converter = converter
        self._workers = workers
        self._errors = LoopErrors(errors, caches, resource=DEFINITIONS)
        self._served: dict[str, _ServedDefinition] = {}
        self._cleaning: set[str] = set()
        self._conflicting: set[str] = set()

    async def load(self) -> None:
        """Start serving the resources of all established CustomResourceDefinitions.

        Call this before serving the first request.
        """
        for definition in await self._registry.storage.all(DEFINITIONS):
            with self._errors.isolate(definition["metadata"]["name"]):
                if crd_status.is_established(definition):
                    await self._serve(definition)

    def schema_of(self, resource: AnyResource) -> JsonObject:
        """Return the OpenAPI schema of a custom resource version, including its descriptions."""
        entry = self._caches.of(DEFINITIONS).get("", f"{resource.plural}.{resource.group}")
        versions = msgspec.json.decode(entry.raw)["spec"]["versions"] if entry else ()
        for version in versions:
            if version["name"] == resource.version:
                schema: JsonObject = (version.get("schema") or {}).get("openAPIV3Schema") or ANY_OBJECT
                return schema
        return ANY_OBJECT

    async def run(self) -> None:
        """Watch and reconcile the CustomResourceDefinitions until cancelled."""
        self._cleaning.clear()
        async with TaskGroup() as group:
            while True:
                try:
                    await self._watch(group)
                except Expired:
                    continue
                except (StoreUnavailable, Timeout) as error:
                    log.warning(
                        "cannot watch CustomResourceDefinitions: %s; retrying in %g s", error, RETRY_SECONDS
                    )
                    await asyncio.sleep(RETRY_SECONDS)

    async def _watch(self, group: TaskGroup) -> None:
        cache = await self._caches.fresh(DEFINITIONS)
        with cache.watch(None) as watcher:
            for name in [name for name in self._served if cache.get("", name) is None]:
                # The definition was deleted while no watch was running.
                self._drop(name)
            async for event in watcher:
                name = event.entry.name
                if event.type.value == "DELETED":
                    self._drop(name)
                    self._conflicting.discard(name)
                else:
                    await self._try_reconcile(event.entry, group)
                # The change may have released a name that another definition requests.
                for other in sorted(self._conflicting - {name}):
                    if _group_of(other) == _group_of(name) and (entry := cache.get("", other)):
                        await self._try_reconcile(entry, group)

    async def _try_reconcile(self, entry: CacheEntry, group: TaskGroup) -> None:
        try:
            with self._errors.isolate(entry.name):
                await self._reconcile(msgspec.json.decode(entry.raw), group)
        except StatusError as error:
            # Another writer changed the definition first. The next event or restart reconciles it.
            log.warning(
                "cannot reconcile CustomResourceDefinition %s: %s",
                entry.name,
                error,
                extra=expected_if(is_rejection(error)),
            )

    async def _reconcile(self, definition: JsonObject, group: TaskGroup) -> None:
        meta = definition["metadata"]
        if "deletionTimestamp" in meta:
            if crd_status.FINALIZER in (meta.get("finalizers") or ()) and meta["name"] not in self._cleaning:
                self._cleaning.add(meta["name"])
                group.create_task(self._clean(meta["name"]), name=f"cleanup-{meta['name']}")
            return
        status = definition.get("status") or {}
        has_names = status.get("acceptedNames") == definition["spec"]["names"]
        others = () if has_names else await self._names_of_others(meta["name"])
        desired = crd_status.naming_status(definition, others, format_time(utcnow()))
        definition = {**definition, "status": {**status, **desired}}
        if is_condition_true(definition, crd_status.ACCEPTED):
            self._conflicting.discard(meta["name"])
        else:
            self._conflicting.add(meta["name"])
        if crd_status.is_established(definition):
            # Serve the resources before the status reports them as established.
            await self._serve(definition)
        if definition["status"] != status:
            # A server with a stale cache must not overwrite a newer status. It receives the event for that
            # status later.
            await self._write_status(meta["name"], definition["status"], version=meta["resourceVersion"])

    async def _names_of_others(self, name: str) -> Sequence[JsonObject]:
        """Return the names that built-in resources and other definitions hold in a definition's API group."""
        group = _group_of(name)
        built_in = [each for each in self._scheme if each.group == group and each.custom is None]
        accepted = [
            msgspec.json.decode(entry.raw, type=_StatusOnly).status.get("acceptedNames") or {}
            for entry in (await self._caches.fresh(DEFINITIONS)).page().entries
            if entry.name != name and _group_of(entry.name) == group
        ]
        return [*map(crd_status.names_of, built_in), *accepted]

    async def _serve(self, definition: JsonObject) -> None:
        name = definition["metadata"]["name"]
        new_fingerprint = fingerprint(definition)
        previous = self._served.get(name)
        if previous is not None and previous.fingerprint == new_fingerprint:
            return
        offload = Offload(self._workers, SERVER_USER.name)
        offload.note_stored(msgspec.json.encode(definition))
        definition = await offload.run(with_compact_schemas, definition)
        rules = await offload.run(compile_rules, definition)
        defined = await offload.run(defined_resources, definition, rules=rules)
        served = {version["name"] for version in definition["spec"]["versions"] if version.get("served")}
        resources = [resource for resource in defined if resource.version in served]
        storage = next(resource for resource in defined if resource.version == storage_version(definition))
        await self._caches.serve(storage, defined)
        for resource in previous.resources if previous else ():
            if all(
                (resource.group, resource.version, resource.plural) != (r.group, r.version, r.plural)
                for r in resources
            ):
                self._scheme.remove(resource)
                self._versions.drop(resource)
        unserved = [resource for resource in defined if resource.version not in served]
        self._register_versions(definition, resources, storage=storage, unserved=unserved)
        for resource in resources:
            self._scheme.replace(resource)
        self._served[name] = _ServedDefinition(resources, storage, new_fingerprint)
        if "deletionTimestamp" in definition["metadata"]:
            self._refuse_new_objects(name)

    def _refuse_new_objects(self, name: str) -> None:
        served = self._served[name]
        if any("create" in resource.verbs for resource in served.resources):
            verbs = tuple(verb for verb in served.storage.verbs if verb != "create")
            resources = [replace(resource, verbs=verbs) for resource in served.resources]
            self._served[name] = replace(served, resources=resources)
            for resource in resources:
                self._scheme.replace(resource)

    def _register_versions(
        self,
        definition: JsonObject,
        resources: Sequence[AnyResource],
        *,
        storage: AnyResource,
        unserved: Sequence[AnyResource],
    ) -> None:
        """Register the conversions between a custom resource's served and storage versions."""
        single = len(definition["spec"]["versions"]) == 1
        stored = (definition.get("status") or {}).get("storedVersions") or ()
        if single and set(stored) <= {storage.version}:
            for resource in resources:
                self._versions.drop(resource)
            return
        convert: Convert = change_api_version
        if definition["spec"].get("conversion", {}).get("strategy") == "Webhook":
            convert = self._converter(definition) if self._converter else refuse_conversion
        for resource in resources:
            self._versions.put(ServedVersion(resource, storage, convert, unserved))

    def _drop(self, name: str) -> None:
        served = self._served.pop(name, None)
        for resource in served.resources if served else ():
            self._scheme.remove(resource)
            self._versions.drop(resource)
        if served:
            self._caches.drop(served.storage)

    async def _clean(self, name: str) -> None:
        """Delete all custom resources of a deleted CustomResourceDefinition, then remove its finalizer."""
        backoff = Backoff[str](first=CLEANUP_SECONDS, limit=MAX_CLEANUP_SECONDS)
        try:
            while True:
                with self._errors.isolate(name):
                    if await self._try_clean(name):
                        break
                await asyncio.sleep(backoff.next(name))
        finally:
            self._cleaning.discard(name)

    async def _try_clean(self, name: str) -> bool:
        """Try once to delete the custom resources of a deleted CustomResourceDefinition.

        Returns:
            True if the cleanup is complete, or False if it must be tried again.
        """
        try:
            definition = await self._registry.storage.find(DEFINITIONS, Key("", name))
            if definition is None or "deletionTimestamp" not in definition["metadata"]:
                return True
            remaining = await self._delete_objects(definition)
            now = format_time(utcnow())
            status = definition.get("status") or {}
            if remaining:
                text = f"CustomResource deletion is in progress: {remaining} left"
                desired = crd_status.terminating_status(status, "InstanceDeletionInProgress", text, now)
                if desired != status:
                    await self._write_status(name, desired)
                return False
            await self._remove_finalizer(name)
        except NotFound:
            return True
        except (StatusError, StoreUnavailable) as error:
            log.warning("cannot delete the objects of CustomResourceDefinition %s: %s", name, error)
            return False
        return True

    async def _delete_objects(self, definition: JsonObject) -> int:
        """Delete the custom resources of a CustomResourceDefinition.

        Returns:
            The number of objects that remain because of finalizers.
        """
        name = definition["metadata"]["name"]
        if name not in self._served and not crd_status.is_established(definition):
            return 0
        await self._serve(definition)
        self._refuse_new_objects(name)
        resource = self._served[name].storage
        async for obj in self._registry.storage.iterate(resource, ""):
            meta = obj["metadata"]
            target = RequestTarget(resource, meta.get("namespace", ""), meta["name"])
            with suppress(NotFound):
                await self._registry.delete(WriteRequest(target=target, user=SERVER_USER), DeleteOptions())
        for key in await self._registry.storage.quarantined(resource, ""):
            request = WriteRequest(target=RequestTarget(resource, *key), user=SERVER_USER)
            with suppress(NotFound):
                await self._registry.delete(request, DeleteOptions())
        return len(await self._registry.storage.list_stored(resource, ""))

    async def _remove_finalizer(self, name: str) -> None:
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
            strategy=STATUS,
        )
