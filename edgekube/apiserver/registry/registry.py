"""Creates, updates and deletes objects, like the generic registry store in Kubernetes.

A write normalizes the decoded object and sets its server-controlled metadata. It then applies defaults and
the create or update hooks of the object's kind, runs admission and validation, and stores the object with
optimistic locking.

This module has no code for specific kinds. It looks up each kind's hooks, admission plugins, defaults,
validation rules and subresources in other modules.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from datetime import datetime
from typing import TypeVar
from uuid import uuid4
from weakref import WeakValueDictionary

from edgekube.api import defaults, validation, warnings
from edgekube.api.custom_resources import CustomKind
from edgekube.api.errors import BadRequest, Cause, NotFound, RequestEntityTooLarge, StatusError
from edgekube.api.resource import Durability, Key
from edgekube.api.schema import Normalized
from edgekube.apiserver.base.admission import AdmissionChain, Attributes
from edgekube.apiserver.base.body_limits import MAX_VALUES
from edgekube.apiserver.base.codec import Codec, encode
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.cache import with_revision
from edgekube.apiserver.cache.footprint import footprint_of
from edgekube.apiserver.registry import deletion, errors, metadata, quarantine
from edgekube.apiserver.registry.custom_objects import (
    as_read,
    in_request_version,
    is_stored,
    value_to_store,
)
from edgekube.apiserver.registry.deferred_writes import may_be_deferred
from edgekube.apiserver.registry.deletion import DeleteOptions
from edgekube.apiserver.registry.field_manager import FieldManager
from edgekube.apiserver.registry.namespace_size import NamespaceSizes
from edgekube.apiserver.registry.preconditions import (
    check_identity,
    check_namespace,
    check_preconditions,
    metadata_of,
)
from edgekube.apiserver.registry.storage import ObjectStorage, StoredObject
from edgekube.apiserver.registry.strategy import durability_of, finish_create, prepare_create, strategy_of
from edgekube.apiserver.registry.subresource_strategy import WHOLE_OBJECT, SubresourceStrategy
from edgekube.apiserver.registry.versions import VersionRegistry
from edgekube.apiserver.registry.write_request import WriteRequest, WriteResult
from edgekube.apiserver.store.base import KeyExists, RevisionMismatch
from edgekube.lib.clock import format_time, utcnow
from edgekube.lib.formats.decoding import has_more_values, is_nested_deeper, separators_of
from edgekube.lib.json_types import JsonObject
from edgekube.lib.process.machine_memory import machine_memory_bytes
from edgekube.lib.tasks import time_limit

NAME_TRIES = 8
NOTHING_WRITTEN = (StatusError, KeyExists, RevisionMismatch, RecursionError)
"""The errors that guarantee that nothing was written."""
Update = JsonObject | Callable[[JsonObject], JsonObject | Awaitable[JsonObject]]
"""The new object, or a function that returns it.

The function receives the stored object with its resourceVersion, and may change it in place.
"""
OBJECT_BYTES = 3 * 1024 * 1024
"""The maximum size of an object's JSON. It equals the limit for a request body."""
OBJECT_VALUES = MAX_VALUES
"""The maximum number of values in an object. A client could not send a larger object back."""
OBJECT_LEVELS = 200
"""The maximum nesting depth of arrays and objects. All code that reads objects supports this depth."""
T = TypeVar("T")

MAX_TRIES = 100
LOCK_TIMEOUT_SECONDS = 5.0
"""The longest wait for the lock. Without it, a webhook that writes the object under review would deadlock."""


class ConflictRetry:
    """Retries conflicting writes, and serializes the retries for each object.

    The first attempt takes no lock. After a conflict, the writers of an object retry one at a time. Each then
    needs only one or two attempts. If all retried at once, they could need as many attempts as there are
    writers.
    """

    def __init__(self) -> None:
        self._locks: WeakValueDictionary[tuple[str, Key], asyncio.Lock] = WeakValueDictionary()

    async def run(self, target: RequestTarget, attempt: Callable[[], Awaitable[T]]) -> T:
        """Call `attempt` until it does not raise RevisionMismatch, and return its result.

        Raises:
            Conflict: All `MAX_TRIES` attempts conflicted with another write.
        """
        name = (target.resource.group_resource, target.key)
        # New writers queue behind those that are retrying. Otherwise a node that constantly updates its
        # status could never be deleted.
        if name not in self._locks:
            try:
                return await attempt()
            except RevisionMismatch:
                pass
        lock = self._locks.get(name)
        if lock is None:
            lock = self._locks[name] = asyncio.Lock()
        async with AsyncExitStack() as stack:
            try:
                async with time_limit(LOCK_TIMEOUT_SECONDS):
                    await stack.enter_async_context(lock)
            except TimeoutError:
                pass
            for _ in range(MAX_TRIES - 1):
                try:
                    return await attempt()
                except RevisionMismatch:
                    # An attempt can fail without suspending. Yield, so that the competing write can finish
                    # and reach the watch cache before the remaining attempts are used up.
                    await asyncio.sleep(0)
        raise errors.conflict(target.resource, target.name)


class Registry:
    """Handles every API write, and reads of single objects. It does not serve lists or watches."""

    def __init__(
        self,
        storage: ObjectStorage,
        codec: Codec,
        admission: AdmissionChain,
        *,
        now: Callable[[], datetime] = utcnow,
        versions: VersionRegistry | None = None,
    ) -> None:
        self.storage = storage
        self.codec = codec
        self.admission = admission
        self.now = now
        self.fields = FieldManager(codec.schemas, versions)
        self.sizes = NamespaceSizes(storage.caches, machine_memory_bytes())
        self._retry = ConflictRetry()

    async def get(self, target: RequestTarget) -> bytes:
        """Return an object as JSON. Raise NotFound if it does not exist."""
        return (await self.stored(target)).body

    async def stored(self, target: RequestTarget) -> StoredObject:
        """Return an object with its revision. Raise NotFound if it does not exist."""
        stored = await self.storage.read(target.resource, target.key)
        if stored is None:
            raise errors.not_found(target.resource, target.name)
        return stored

    async def create(self, request: WriteRequest, tree: JsonObject, *, replaces: int = 0) -> WriteResult:
        """Create an object.

        Args:
            tree: The new object.
            replaces: The revision of the quarantined object that the new object replaces, or 0 for none.

        Raises:
            AlreadyExists: The name is already in use.
            Invalid: The object fails validation.
            StatusError: Admission rejected the object.
        """
        resource = request.target.resource
        normalized = await request.offload.run(self._normalize, request, tree)
        obj = normalized.tree
        check_namespace(obj, request.target)
        generated = not obj["metadata"].get("name")
        version = obj["metadata"].pop("resourceVersion", "")
        uid = await quarantine.former_uid(self.storage.caches, request.target) if replaces else ""
        metadata.fill_new_metadata(
            obj, request.target.namespace, uid=uid or str(uuid4()), now=format_time(self.now())
        )
        await request.offload.run(defaults.apply, resource, obj)
        sent = encode(obj)
        prepare_create(resource, obj)
        attributes = self._attributes("create", request, obj)
        attributes.replaces_quarantined = bool(replaces)
        try:
            await self.admission.admit(attributes)
            request.warnings += warnings.dropped(resource, obj, {})
            finish_create(resource, obj)
            causes = await request.validate(validation.create, obj)
            self._validate(request, normalized, causes, attributes.missing)
            if request.warns:
                request.warnings += warnings.created(resource, obj)
            await self.admission.validate(attributes)
            if version.isdecimal() and version.strip("0"):
                raise BadRequest("resourceVersion should not be set on objects to be created")
            await self._update_managed_fields(request, obj, None, sent=sent)
            if replaces:
                stored = await self._overwrite_quarantined(request, obj, replaces)
            else:
                stored = await self._insert(request, obj, tries=NAME_TRIES if generated else 1)
        except NOTHING_WRITTEN:
            await attributes.run_callbacks(written=False)
            raise
        await attributes.run_callbacks(written=not request.dry_run)
        return WriteResult(await as_read(request, stored.body), created=True)

    async def _insert(self, request: WriteRequest, obj: JsonObject, *, tries: int) -> StoredObject:
        """Store a new object. If its generated name is taken, retry with a new random name."""
        resource = request.target.resource
        fields = obj["metadata"]
        for attempt in range(tries):
            if attempt:
                fields["name"] = metadata.generated_name(fields["generateName"])
            key = Key(request.target.namespace, fields["name"])
            value = await value_to_store(request, obj)
            check_object(value)
            with self.sizes.reserve(request, obj, growth=footprint_of(value), is_new=True):
                if request.dry_run:
                    if await self.storage.read(resource, key) is None:
                        return StoredObject(value, 0)
                    continue
                try:
                    return await self.storage.write(
                        resource,
                        key,
                        value,
                        expected=0,
                        durability=durability_of(resource, obj),
                        is_trusted=request.is_trusted,
                    )
                except KeyExists:
                    continue
        raise errors.already_exists(resource, fields["name"])

    async def _overwrite_quarantined(
        self, request: WriteRequest, obj: JsonObject, revision: int
    ) -> StoredObject:
        target = request.target
        value = await value_to_store(request, obj)
        check_object(value)
        if request.dry_run:
            return StoredObject(value, 0)
        try:
            # With a weaker durability, the damaged value would stay on the disk.
            return await self.storage.write(
                target.resource,
                target.key,
                value,
                expected=revision,
                durability=Durability.DURABLE,
                is_trusted=request.is_trusted,
            )
        except RevisionMismatch as error:
            raise errors.conflict(target.resource, target.name) from error

    async def update(
        self,
        request: WriteRequest,
        tree: JsonObject,
        *,
        strategy: SubresourceStrategy = WHOLE_OBJECT,
        before_create: Callable[[], None] = lambda: None,
    ) -> WriteResult:
        """Replace an object. The update is unconditional if it has no resourceVersion.

        A quarantined object is created again from `tree`, because its old version is unknown.

        Args:
            tree: The new object.
            strategy: The rules for preparing and validating a write to the target subresource.
            before_create: Called before a missing object is created, for kinds that allow create on update.

        Raises:
            Conflict: The resourceVersion is outdated.
            NotFound: The object does not exist.
            Invalid: The object fails validation.
        """
        target = request.target
        check_namespace(tree, target)
        body_name = metadata_of(tree).get("name", "")
        if body_name != target.name:
            raise errors.wrong_name(body_name, target.name)
        revision = await self.storage.quarantined_revision(target.resource, target.key)
        if revision and strategy is WHOLE_OBJECT:
            if metadata_of(tree).pop("resourceVersion", "") not in ("", str(revision)):
                raise errors.conflict(target.resource, target.name, errors.REPLACES_QUARANTINED)
            before_create()
            return await self.create(request, tree, replaces=revision)
        creates = strategy is WHOLE_OBJECT and strategy_of(target.resource).allow_create_on_update
        if creates and await self.storage.read(target.resource, target.key) is None:
            before_create()
            return await self.create(request, tree)
        return await self.guaranteed_update(request, tree, strategy=strategy)

    async def guaranteed_update(
        self, request: WriteRequest, update: Update, *, strategy: SubresourceStrategy = WHOLE_OBJECT
    ) -> WriteResult:
        """Read, modify and write an object, and retry after a conflict.

        This corresponds to GuaranteedUpdate in Kubernetes. Nothing is written if the object is unchanged.

        Args:
            update: The new object, or a function that computes it from the stored object.
            strategy: The rules for preparing and validating a write to the target subresource.

        Raises:
            Conflict: The update specifies a resourceVersion other than the stored one.
        """
        target = request.target
        warning_count = len(request.warnings)

        async def attempt() -> WriteResult:
            del request.warnings[warning_count:]
            stored = await self.stored(target)
            request.offload.note_stored(stored.body)
            current = await in_request_version(request, stored)
            old = await request.offload.run(current.tree)
            desired = update if isinstance(update, dict) else update(current.tree(versioned=True))
            if not isinstance(desired, dict):
                desired = await desired
            check_identity(target, desired, old, stored)
            normalized = await request.offload.run(self._normalize, request, desired)
            return await self._replace(request, normalized, old, stored, strategy=strategy)

        return await self._retry.run(target, attempt)

    async def update_internally(
        self, request: WriteRequest, update_internally: Callable[[JsonObject], None]
    ) -> None:
        """Apply a change that the API server itself makes to an object.

        Validation, admission and the update of managedFields are skipped.
        """
        target = request.target
        resource = request.target.resource

        async def attempt() -> None:
            stored = await self.stored(target)
            tree = stored.tree()
            update_internally(tree)
            if not request.dry_run:
                old = stored.tree() if strategy_of(resource).durable_change else None
                durability = durability_of(resource, tree, old)
                await self.storage.write(
                    resource,
                    target.key,
                    encode(tree),
                    expected=stored.revision,
                    durability=durability,
                    is_trusted=request.is_trusted,
                )

        await self._retry.run(target, attempt)

    async def _replace(
        self,
        request: WriteRequest,
        normalized: Normalized,
        old: JsonObject,
        stored: StoredObject,
        *,
        strategy: SubresourceStrategy,
    ) -> WriteResult:
        resource = request.target.resource
        new = normalized.tree
        new["metadata"].pop("resourceVersion", None)
        metadata.keep_immutable_metadata(new, old)
        if resource.custom is None or request.target.subresource != "scale":
            await request.offload.run(defaults.apply, resource, new)
        if strategy is WHOLE_OBJECT:
            request.warnings += warnings.dropped(resource, new, old)
        # As in Kubernetes, the managed fields of a custom resource reflect what the client sent.
        sent = encode(new) if resource.custom else None
        strategy.prepare(resource, new, old)
        if normalized.missing:
            # Fields that this write may not change were restored from the stored object, so check again which
            # fields are missing.
            normalized = self.codec.normalize(new, resource, "Ignore", [])
        sent = sent or (encode(new) if strategy.admitted else None)
        attributes = self._attributes("update", request, new, old)
        # A status update can also change labels and annotations, which admission plugins protect.
        run_all_plugins = strategy.admitted or any(
            new["metadata"].get(field) != old["metadata"].get(field) for field in ("labels", "annotations")
        )
        try:
            await self.admission.admit(attributes, run_all_plugins=run_all_plugins)
            if attributes.missing is not None:
                # A webhook changed the object. Restore the protected fields and update the generation.
                strategy.prepare(resource, new, old)
            causes = await request.validate(strategy.validate, new, old)
            if request.version:
                causes = [*causes, *validation.update_as(request.version, new, old)]
            self._validate(request, normalized, causes, attributes.missing)
            if request.warns and strategy is WHOLE_OBJECT:
                request.warnings += warnings.updated(resource, new, old)
            await self.admission.validate(attributes, run_all_plugins=run_all_plugins)
            outcome = await self._save(request, new, old, stored, strategy=strategy, sent=sent)
        except NOTHING_WRITTEN:
            await attributes.run_callbacks(written=False)
            raise
        await attributes.run_callbacks(written=not request.dry_run)
        if outcome.gone and not request.dry_run:
            await self._admit_removal(request, new)
        return outcome

    async def _save(
        self,
        request: WriteRequest,
        new: JsonObject,
        old: JsonObject,
        stored: StoredObject,
        *,
        strategy: SubresourceStrategy,
        sent: bytes | None,
    ) -> WriteResult:
        resource = request.target.resource
        key = request.target.key
        gone = deletion.is_finished(resource, new)
        if new == old and not gone and resource.custom is None:
            return WriteResult(stored.body)
        await self._update_managed_fields(request, new, old, sent=sent)
        if (
            resource.custom
            and not gone
            and await is_stored(self.storage.caches.store, request, new=new, old=old)
        ):
            return WriteResult(stored.body)
        value = encode(new) if gone else await value_to_store(request, new)
        check_object(value, stored=stored.body)
        if gone and not request.dry_run:
            removed = await self.storage.remove(
                resource, key, expected=stored.revision, is_trusted=request.is_trusted
            )
            return WriteResult(with_revision(value, removed), gone=True)
        durability = strategy.durability(resource, new, old)
        if may_be_deferred(request.user.name, (resource.group_resource, request.target.subresource), new=new):
            durability = Durability.DEFERRED
        body = with_revision(value, stored.revision)
        with self.sizes.reserve(
            request, new, growth=0 if gone else footprint_of(body) - footprint_of(stored.body), is_new=False
        ):
            if request.dry_run:
                return WriteResult(body if gone else await as_read(request, body), gone=gone)
            written = await self.storage.write(
                resource,
                key,
                value,
                expected=stored.revision,
                durability=durability,
                is_trusted=request.is_trusted,
            )
        return WriteResult(await as_read(request, written.body))

    async def _update_managed_fields(
        self, request: WriteRequest, new: JsonObject, old: JsonObject | None, *, sent: bytes | None
    ) -> None:
        """Update the managed fields, unless server-side apply has already set them."""
        if request.applied:
            return
        resource = request.target.resource
        subresource = request.target.subresource
        created_at = new["metadata"].get("creationTimestamp") if old is None else None
        now = created_at or format_time(self.now())
        version = request.version or resource.api_version
        if self.fields.owned_in_other_version(resource, old, version):
            await self.fields.update_across_versions(
                resource,
                new,
                old,
                manager=request.manager,
                version=version,
                subresource=subresource,
                now=now,
                sent=sent,
            )
        else:
            await request.offload.run(
                self.fields.record_update,
                resource,
                new,
                old,
                manager=request.manager,
                subresource=subresource,
                now=now,
                sent=sent,
            )

    async def delete(self, request: WriteRequest, options: DeleteOptions) -> WriteResult:
        """Delete an object, or mark it for deletion.

        Raises:
            NotFound: The object does not exist.
            Conflict: A precondition failed.
        """
        target = request.target

        async def attempt() -> WriteResult:
            if revision := await self.storage.quarantined_revision(target.resource, target.key):
                return await self._delete_quarantined(request, options, revision)
            stored = await self.stored(target)
            old = (await in_request_version(request, stored)).tree()
            check_preconditions(target, options, old, stored)
            return await self._delete(request, options, old, stored)

        return await self._retry.run(target, attempt)

    async def _delete_quarantined(
        self, request: WriteRequest, options: DeleteOptions, revision: int
    ) -> WriteResult:
        """Remove a quarantined object. Webhooks and policies receive an object that has only its name."""
        target = request.target
        resource = target.resource
        await quarantine.check_deletion(self.storage, target, options)
        fields = {"name": target.name, "namespace": target.namespace}
        obj: JsonObject = {"kind": resource.kind, "apiVersion": resource.api_version, "metadata": fields}
        attributes = self._attributes("delete", request, obj)
        attributes.dry_run = request.dry_run or options.dry_run
        await self.admission.review(attributes)
        if not attributes.dry_run:
            await self.storage.remove(resource, target.key, expected=revision, is_trusted=request.is_trusted)
        return WriteResult(b"", gone=True)

    async def _delete(
        self, request: WriteRequest, options: DeleteOptions, old: JsonObject, stored: StoredObject
    ) -> WriteResult:
        resource = request.target.resource
        key = request.target.key
        attributes = self._attributes("delete", request, old)
        attributes.propagation = options.propagation
        attributes.dry_run = request.dry_run or options.dry_run
        await self.admission.admit(attributes)
        await self.admission.validate(attributes)
        decision = deletion.plan(resource, old, options, self.now())
        if request.dry_run or options.dry_run:
            body = with_revision(encode(decision.marked), stored.revision) if decision.marked else stored.body
            return WriteResult(body, gone=decision.remove)
        if decision.remove:
            removed = await self.storage.remove(
                resource, key, expected=stored.revision, is_trusted=request.is_trusted
            )
            await attributes.run_callbacks(written=True)
            return WriteResult(with_revision(stored.body, removed), gone=True)
        marked = decision.marked or old
        if decision.marked is None and (
            resource.custom is None or await is_stored(self.storage.caches.store, request, new=old, old=old)
        ):
            return WriteResult(stored.body)
        durability = durability_of(resource, marked, old)
        written = await self.storage.write(
            resource,
            key,
            await value_to_store(request, marked),
            expected=stored.revision,
            durability=durability,
            is_trusted=request.is_trusted,
        )
        return WriteResult(await as_read(request, written.body))

    async def delete_if_exists(
        self, request: WriteRequest, target: RequestTarget, options: DeleteOptions
    ) -> WriteResult | None:
        """Delete one object for a deletecollection request. Return None if it no longer exists.

        Args:
            request: The request for the whole collection.
            target: The object to delete.
        """
        item_request = WriteRequest(
            target=target,
            user=request.user,
            dry_run=request.dry_run,
            warnings=request.warnings,
            view=request.view,
            requested=request.requested,
        )
        try:
            return await self.delete(item_request, options)
        except NotFound:
            return None

    async def _admit_removal(self, request: WriteRequest, obj: JsonObject) -> None:
        """Notify the admission plugins that an update has removed an object.

        The plugins can then release what the object held, such as a Service's cluster IPs. Admission webhooks
        and policies are skipped.
        """
        attributes = self._attributes("delete", request, obj)
        attributes.deleted = True
        await self.admission.admit(attributes)
        await attributes.run_callbacks(written=True)

    def _normalize(self, request: WriteRequest, tree: JsonObject) -> Normalized:
        resource = request.target.resource
        if request.is_merged and resource.custom:
            resource = replace(resource, custom=CustomKind())
        return self.codec.normalize(tree, resource, request.validation, request.warnings)

    def _attributes(
        self, verb: str, request: WriteRequest, obj: JsonObject, old: JsonObject | None = None
    ) -> Attributes:
        return Attributes(
            verb=verb,
            target=request.target,
            obj=obj,
            old=old,
            requested=request.requested,
            user=request.user,
            dry_run=request.dry_run,
            warnings=request.warnings,
            audit_annotations=request.audit_annotations,
            reviewed=request.reviewed,
            offload=request.offload,
        )

    def _validate(
        self,
        request: WriteRequest,
        normalized: Normalized,
        causes: Sequence[Cause],
        missing: Sequence[Cause] | None,
    ) -> None:
        missing_fields = normalized.missing if missing is None else missing
        if (missing_fields or causes) and (
            blocking := errors.blocking_causes(missing_fields, causes, warnings=request.warnings)
        ):
            resource = request.target.resource
            name = normalized.tree["metadata"].get("name", "")
            raise errors.invalid(resource.kind, resource.group, name, blocking)


def check_object(value: bytes, *, stored: bytes = b"") -> None:
    """Raise an error if an object is too large or too deeply nested to store.

    An object over the size limit is still accepted if the update does not make it larger.

    Without these limits, a series of small requests could grow an object indefinitely.
    """
    if len(value) > max(OBJECT_BYTES, len(stored)):
        raise RequestEntityTooLarge(
            f"the object is too large: it would have {len(value)} bytes, and the limit is {OBJECT_BYTES}"
        )
    if has_more_values(value, OBJECT_VALUES) and has_more_values(value, len(separators_of(stored))):
        raise RequestEntityTooLarge(
            f"the object is too large: it would have more than {OBJECT_VALUES} values with its managed fields"
        )
    if is_nested_deeper(value, OBJECT_LEVELS):
        raise BadRequest(f"the object is nested too deeply: the limit is {OBJECT_LEVELS} levels")
