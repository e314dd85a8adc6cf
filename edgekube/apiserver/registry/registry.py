"""
The registry: creates, updates and deletes objects of every resource (the generic registry store in Kubernetes).

Decoded → normalised → stamped → the strategy's hooks → defaults → admission → validation →
written with optimistic locking. What differs between kinds is in tables (strategy, admission,
defaults, validation, parts).
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from datetime import datetime

from edgekube.api import defaults, validation, warnings
from edgekube.api.custom_resources import CustomKind
from edgekube.api.errors import BadRequest, Cause, NotFound, StatusError
from edgekube.api.resource import Durability, Key
from edgekube.api.schema import Normalised
from edgekube.apiserver.base.admission import AdmissionChain, Attributes
from edgekube.apiserver.base.codec import Codec, encode
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.cache import with_revision
from edgekube.apiserver.registry import deletion, errors, metadata
from edgekube.apiserver.registry.conflict_retry import ConflictRetry
from edgekube.apiserver.registry.deletion import DeleteOptions
from edgekube.apiserver.registry.derived_writes import may_be_deferred
from edgekube.apiserver.registry.field_manager import FieldManager
from edgekube.apiserver.registry.object_limits import check_object
from edgekube.apiserver.registry.preconditions import (
    check_identity,
    check_namespace,
    check_preconditions,
    metadata_of,
)
from edgekube.apiserver.registry.storage import ObjectStorage, StoredObject
from edgekube.apiserver.registry.strategy import durability_of, finish_create, prepare_create, strategy_of
from edgekube.apiserver.registry.subresource_strategy import WHOLE_OBJECT, SubresourceStrategy
from edgekube.apiserver.registry.uids import UidGenerator
from edgekube.apiserver.registry.versions import VersionRegistry
from edgekube.apiserver.registry.write_request import WriteRequest, WriteResult
from edgekube.lib.clock import format_time, utcnow
from edgekube.lib.json_types import JsonObject
from edgekube.store.base import KeyExists, RevisionMismatch

NAME_TRIES = 8
NOTHING_WRITTEN = (StatusError, KeyExists, RevisionMismatch, RecursionError)
"""Errors after which it is certain that nothing was written."""
Update = JsonObject | Callable[[JsonObject], JsonObject | Awaitable[JsonObject]]
"""The new object, or a function of the stored one (with resourceVersion), which it may change in place."""


class Registry:
    """The generic registry: all writes, and reads of single objects."""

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
        self._uids = UidGenerator()
        self._retry = ConflictRetry()

    async def get(self, target: RequestTarget) -> bytes:
        """Return the object; raises NotFound."""
        return (await self.stored(target)).body

    async def stored(self, target: RequestTarget) -> StoredObject:
        """Return the object with its revision; raises NotFound."""
        stored = await self.storage.read(target.row, target.key)
        if stored is None:
            raise errors.not_found(target.row, target.name)
        return stored

    async def create(self, action: WriteRequest, tree: JsonObject) -> WriteResult:
        """Create an object; raises AlreadyExists, Invalid and what admission raises."""
        row = action.target.row
        found = await action.offload.run(self._normalise, action, tree)
        obj = found.tree
        check_namespace(obj, action.target)
        generated = not obj["metadata"].get("name")
        version = obj["metadata"].pop("resourceVersion", "")
        metadata.fill_new_metadata(
            obj, action.target.namespace, uid=self._uids.draw(), now=format_time(self.now())
        )
        await action.offload.run(defaults.apply, row, obj)
        sent = encode(obj)
        prepare_create(row, obj)
        attributes = self._attributes("create", action, obj)
        try:
            await self.admission.admit(attributes)
            finish_create(row, obj)
            causes = await action.validate(validation.create, obj)
            self._validate(action, found, causes, attributes.missing)
            if action.warns:
                action.warnings += warnings.created(row, obj)
            await self.admission.validate(attributes)
            if version.isdecimal() and version.strip("0"):
                raise BadRequest("resourceVersion should not be set on objects to be created")
            await self._own(action, obj, None, sent=sent)
            stored = await self._insert(action, obj, tries=NAME_TRIES if generated else 1)
        except NOTHING_WRITTEN:
            await attributes.settle(written=False)
            raise
        await attributes.settle(written=not action.dry_run)
        return WriteResult(stored.body, created=True)

    async def _insert(self, action: WriteRequest, obj: JsonObject, *, tries: int) -> StoredObject:
        """Write a new object; a generated name that is taken is drawn again."""
        row = action.target.row
        fields = obj["metadata"]
        for attempt in range(tries):
            if attempt:
                fields["name"] = metadata.generated_name(fields["generateName"])
            key = Key(action.target.namespace, fields["name"])
            value = encode(obj)
            check_object(value)
            if action.dry_run:
                if await self.storage.read(row, key) is None:
                    return StoredObject(value, 0)
                continue
            try:
                return await self.storage.write(
                    row, key, value, expected=0, durability=durability_of(row, obj)
                )
            except KeyExists:
                continue
        raise errors.already_exists(row, fields["name"])

    async def update(
        self,
        action: WriteRequest,
        tree: JsonObject,
        *,
        part: SubresourceStrategy = WHOLE_OBJECT,
        before_create: Callable[[], None] = lambda: None,
    ) -> WriteResult:
        """Replace an object; without resourceVersion unconditionally. Raises Conflict, NotFound, Invalid."""
        target = action.target
        check_namespace(tree, target)
        sent = metadata_of(tree).get("name", "")
        if sent and sent != target.name:
            raise errors.wrong_name(sent, target.name)
        creates = part is WHOLE_OBJECT and strategy_of(target.row).allow_create_on_update
        if creates and await self.storage.read(target.row, target.key) is None:
            before_create()
            metadata_of(tree)["name"] = target.name
            return await self.create(action, tree)
        return await self.guaranteed_update(action, tree, part=part)

    async def guaranteed_update(
        self, action: WriteRequest, update: Update, *, part: SubresourceStrategy = WHOLE_OBJECT
    ) -> WriteResult:
        """
        Read, modify and write an object, again after a conflict (GuaranteedUpdate); no change is no write.

        Raises Conflict for an update that carries another resourceVersion than the stored object's.
        """
        target = action.target
        warned = len(action.warnings)

        async def attempt() -> WriteResult:
            del action.warnings[warned:]
            stored = await self.stored(target)
            action.offload.note_stored(stored.body)
            old = await action.offload.run(stored.tree)
            desired = update if isinstance(update, dict) else update(stored.tree(versioned=True))
            if not isinstance(desired, dict):
                desired = await desired
            check_identity(target, desired, old, stored)
            found = await action.offload.run(self._normalise, action, desired)
            return await self._replace(action, found, old, stored, part=part)

        return await self._retry.run(target, attempt)

    async def update_internally(
        self, action: WriteRequest, update_internally: Callable[[JsonObject], None]
    ) -> None:
        """Update an object on the server's behalf: without validation, admission or a field manager."""
        target = action.target
        row = action.target.row

        async def attempt() -> None:
            stored = await self.stored(target)
            tree = stored.tree()
            update_internally(tree)
            if not action.dry_run:
                old = stored.tree() if strategy_of(row).durable_change else None
                durability = durability_of(row, tree, old)
                await self.storage.write(
                    row, target.key, encode(tree), expected=stored.revision, durability=durability
                )

        await self._retry.run(target, attempt)

    async def _replace(
        self,
        action: WriteRequest,
        found: Normalised,
        old: JsonObject,
        stored: StoredObject,
        *,
        part: SubresourceStrategy,
    ) -> WriteResult:
        row = action.target.row
        new = found.tree
        new["metadata"].pop("resourceVersion", None)
        metadata.keep_immutable_metadata(new, old)
        await action.offload.run(defaults.apply, row, new)
        part.prepare(row, new, old)
        if found.missing:
            # What the write may not touch is the stored object's again, and lacks nothing.
            found = self.codec.normalise(new, row, "Ignore", [])
        sent = encode(new) if part.admitted else None
        attributes = self._attributes("update", action, new, old)
        try:
            await self.admission.admit(attributes, whole=part.admitted)
            if attributes.missing is not None:
                # A webhook changed it: what the write may not touch is put back, the generation counted.
                part.prepare(row, new, old)
            causes = await action.validate(part.validate, new, old)
            if action.version:
                causes = [*causes, *validation.update_as(action.version, new, old)]
            self._validate(action, found, causes, attributes.missing)
            if action.warns and part is WHOLE_OBJECT:
                action.warnings += warnings.updated(row, new, old)
            await self.admission.validate(attributes, whole=part.admitted)
            outcome = await self._save(action, new, old, stored, part=part, sent=sent)
        except NOTHING_WRITTEN:
            await attributes.settle(written=False)
            raise
        await attributes.settle(written=not action.dry_run)
        if outcome.gone and not action.dry_run:
            await self._settle_removed(action, new)
        return outcome

    async def _save(
        self,
        action: WriteRequest,
        new: JsonObject,
        old: JsonObject,
        stored: StoredObject,
        *,
        part: SubresourceStrategy,
        sent: bytes | None,
    ) -> WriteResult:
        row = action.target.row
        key = action.target.key
        gone = deletion.finished(row, new)
        if new == old and not gone:
            return WriteResult(stored.body)
        await self._own(action, new, old, sent=sent)
        value = encode(new)
        check_object(value, stored_bytes=len(stored.body))
        if action.dry_run:
            return WriteResult(with_revision(value, stored.revision), gone=gone)
        if gone:
            removed = await self.storage.remove(row, key, expected=stored.revision)
            return WriteResult(with_revision(value, removed), gone=True)
        durability = part.durability(row, new, old)
        if may_be_deferred(action.user.name, (row.group_resource, action.target.subresource), new=new):
            durability = Durability.DEFERRED
        written = await self.storage.write(row, key, value, expected=stored.revision, durability=durability)
        return WriteResult(written.body)

    async def _own(
        self, action: WriteRequest, new: JsonObject, old: JsonObject | None, *, sent: bytes | None
    ) -> None:
        """Update the managed fields, unless the object has them already."""
        if action.applied:
            return
        row = action.target.row
        subresource = action.target.subresource
        made = new["metadata"].get("creationTimestamp") if old is None else None
        now = made or format_time(self.now())
        version = action.version or row.api_version
        if self.fields.owned_in_other_version(row, old, version):
            await self.fields.update_across_versions(
                row,
                new,
                old,
                manager=action.manager,
                version=version,
                subresource=subresource,
                now=now,
                sent=sent,
            )
        else:
            await action.offload.run(
                self.fields.record_update,
                row,
                new,
                old,
                manager=action.manager,
                subresource=subresource,
                now=now,
                sent=sent,
            )

    async def delete(self, action: WriteRequest, options: DeleteOptions) -> WriteResult:
        """Delete an object, or mark it for deletion; raises NotFound or Conflict (preconditions)."""
        target = action.target

        async def attempt() -> WriteResult:
            stored = await self.stored(target)
            old = stored.tree()
            check_preconditions(target, options, old, stored)
            return await self._delete(action, options, old, stored)

        return await self._retry.run(target, attempt)

    async def _delete(
        self, action: WriteRequest, options: DeleteOptions, old: JsonObject, stored: StoredObject
    ) -> WriteResult:
        row = action.target.row
        key = action.target.key
        attributes = self._attributes("delete", action, old)
        attributes.dry_run = action.dry_run or options.dry_run
        await self.admission.admit(attributes)
        await self.admission.validate(attributes)
        verdict = deletion.plan(row, old, options, self.now())
        if action.dry_run or options.dry_run:
            body = with_revision(encode(verdict.marked), stored.revision) if verdict.marked else stored.body
            return WriteResult(body, gone=verdict.remove)
        if verdict.remove:
            removed = await self.storage.remove(row, key, expected=stored.revision)
            await attributes.settle(written=True)
            return WriteResult(with_revision(stored.body, removed), gone=True)
        if verdict.marked is None:
            return WriteResult(stored.body)
        durability = durability_of(row, verdict.marked, old)
        written = await self.storage.write(
            row, key, encode(verdict.marked), expected=stored.revision, durability=durability
        )
        return WriteResult(written.body)

    async def delete_if_exists(
        self, action: WriteRequest, target: RequestTarget, options: DeleteOptions
    ) -> WriteResult | None:
        """Delete an object of a collection; None when it is gone already."""
        one = WriteRequest(target=target, user=action.user, dry_run=action.dry_run, warnings=action.warnings)
        try:
            return await self.delete(one, options)
        except NotFound:
            return None

    async def _settle_removed(self, action: WriteRequest, obj: JsonObject) -> None:
        """Run admission's callbacks for an update that removed the object."""
        attributes = self._attributes("delete", action, obj)
        attributes.deleted = True
        await self.admission.admit(attributes)
        await attributes.settle(written=True)

    def _normalise(self, action: WriteRequest, tree: JsonObject) -> Normalised:
        row = replace(action.target.row, custom=CustomKind()) if action.view else action.target.row
        return self.codec.normalise(tree, row, action.validation, action.warnings)

    def _attributes(
        self, verb: str, action: WriteRequest, obj: JsonObject, old: JsonObject | None = None
    ) -> Attributes:
        return Attributes(
            verb=verb,
            target=action.target,
            obj=obj,
            old=old,
            user=action.user,
            dry_run=action.dry_run,
            warnings=action.warnings,
            audit_annotations=action.audit_annotations,
            reviewed=action.reviewed,
            offload=action.offload,
        )

    def _validate(
        self,
        action: WriteRequest,
        found: Normalised,
        causes: Sequence[Cause],
        missing: Sequence[Cause] | None,
    ) -> None:
        lacking = found.missing if missing is None else missing
        if (lacking or causes) and (wrong := errors.refusals(lacking, causes, warnings=action.warnings)):
            row = action.target.row
            name = found.tree["metadata"].get("name", "")
            raise errors.invalid(row.kind, row.group, name, wrong)
