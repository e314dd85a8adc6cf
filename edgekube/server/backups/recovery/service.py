"""Creates the objects of a deleted claim or namespace again. An interrupted recovery can be repeated."""

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from edgekube.api import names
from edgekube.api.edge import users
from edgekube.api.edge.backups import (
    UNFINISHED_RESTORE,
    BackupList,
    RecoveredClaim,
    Recovery,
    RecoveryRequest,
    RestoreSelection,
    existed_at,
)
from edgekube.api.edge.pushed_images import REPOSITORY_ANNOTATION, namespace_repository
from edgekube.api.errors import AlreadyExists, BadRequest, Conflict, Invalid, NotFound, StatusError
from edgekube.api.helpers.persistent_volumes import Claim, claim_reference
from edgekube.api.kinds.core_v1 import (
    NAMESPACES,
    NODES,
    PERSISTENT_VOLUME_CLAIMS,
    PERSISTENT_VOLUMES,
    SERVICE_ACCOUNTS,
)
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.kinds.storage_v1 import STORAGE_CLASSES
from edgekube.api.resource import AnyResource, Key, Resource, key_of
from edgekube.api.scheme import Scheme
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.writer import metadata_patch
from edgekube.client.typed import Client
from edgekube.lib.fair_queue import FairQueue
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.json_types import JsonObject
from edgekube.server.backups.recovery import objects
from edgekube.server.backups.recovery.claims import ClaimData, Storage, claim_of, plan_data, surviving_data
from edgekube.server.backups.recovery.sources import Source, Sources
from edgekube.server.backups.settings import BackupError
from edgekube.server.controllers.saved_namespaces import delete_saved, untyped

START_AGAIN = "To use another state, delete the namespace and restore it again."


class Recoverer:
    """Serves a RecoveryRequest. Its methods raise StatusError."""

    def __init__(self, client: Client, sources: Sources, *, scheme: Scheme) -> None:
        self._client = client
        self._sources = sources
        self._scheme = scheme
        self._restoring = FairQueue()

    async def recover_claim(self, request: RecoveryRequest) -> Recovery:
        """Bind a retained volume to a new claim with its earlier name."""
        storage = await self._read_storage()
        volume = storage.local.get(request.volume)
        if volume is None or (data := surviving_data(claim := claim_of(volume), storage)) is None:
            raise NotFound(f"the data of the volume {request.volume} is no longer retained")
        if not request.is_dry_run:
            await self._create_claim(msgspec.to_builtins(claim), data)
        return Recovery(source="its retained data", claims=(_describe(claim, data),))

    async def recover_namespace(self, request: RecoveryRequest, listed: BackupList) -> Recovery:
        """Create the objects of a deleted namespace. The nodes download backups after this has returned."""
        # A restore outlasts its client, so it may still run when the user resumes it.
        async with self._restoring.slot(request.namespace):
            return await self._restore_namespace(request, listed)

    async def _restore_namespace(self, request: RecoveryRequest, listed: BackupList) -> Recovery:
        target = await self._unfinished_target(request.namespace)
        if target:
            selection = _selection_of(target)
            request = replace(request, before=selection.before, node=request.node or selection.node)
            source = await self._find_again(request.namespace, selection, listed=listed)
        elif request.is_dry_run:
            source = await self._sources.find(request.namespace, listed.items, before=_limit(request.before))
        else:
            raise _canceled(request.namespace)
        accounts = (await self._client.list(SERVICE_ACCOUNTS, namespace=users.NAMESPACE)).items
        saved, lost_roles = objects.without_former_users(
            source.objects, {each.metadata.uid for each in accounts}
        )
        planned = objects.plan_objects(saved)
        claims = [msgspec.convert(each, Claim) for each in planned if objects.kind_of(each) == objects.CLAIM]
        claims = [each for each in claims if each.spec.volume_name]
        prefers_backups = request.before is not None and not source.is_final
        storage = await self._read_storage()
        select_data = partial(
            plan_data,
            claims,
            storage,
            backups=[each for each in listed.items if existed_at(each, _limit(request.before))],
            prefers_backups=prefers_backups,
            node=request.node,
        )
        data, warnings = select_data(namespace_uid="")
        if listed.error and (prefers_backups or len(data) < len(claims)):
            raise BackupError(f"the backups at the destination cannot be listed: {listed.error}")
        failures: list[str] = []
        if target and not request.is_dry_run:
            # The search may have taken long.
            current = await self._unfinished_target(request.namespace)
            if current is None or current.uid != target.uid:
                raise _canceled(request.namespace)
            data, _ = select_data(namespace_uid=target.uid)
            failures = await self._create_objects(planned, data, warnings=warnings)
            if not failures:
                patch = metadata_patch(target.uid, annotations={UNFINISHED_RESTORE: None})
                await self._client.patch(NAMESPACES, Key("", request.namespace), patch)
                if source.is_final:
                    await delete_saved(self._client, source.uid)
        return Recovery(
            source=source.description,
            namespace=_unfinished_namespace(source, request),
            object_count=len(planned),
            claims=tuple(_describe(each, data.get(each.metadata.name)) for each in claims),
            warnings=(*source.warnings, *lost_roles, *warnings),
            failures=tuple(failures),
        )

    async def _unfinished_target(self, name: str) -> meta_v1.ObjectMeta | None:
        """Return the metadata of a namespace whose restore has begun, or None if it does not exist."""
        if names.label(name):
            raise BadRequest("namespace must be the name of a namespace")
        try:
            meta = (await self._client.get(NAMESPACES, Key("", name))).metadata
        except NotFound:
            return None
        if meta.deletion_timestamp:
            raise Conflict(f"the namespace {name} is still being deleted. Try again when it is gone")
        if UNFINISHED_RESTORE not in meta.annotations:
            raise Conflict(f"the namespace {name} exists, and has no unfinished restore")
        return meta

    async def _find_again(self, name: str, selection: RestoreSelection, *, listed: BackupList) -> Source:
        """Return the state from which a restore has begun. Another one would not fit the existing objects."""
        try:
            source = await self._sources.find(
                name, listed.items, before=_limit(selection.before), only=selection.source
            )
            if source.uid == selection.uid:
                return source
            cause = ""
        except NotFound as error:
            if listed.error:
                raise BackupError(
                    f"the backups at the destination cannot be listed: {listed.error}"
                ) from error
            cause = str(error)
        message = f"the restore of {name} has begun from {selection.source}, which is not available."
        raise NotFound(f"{message} {START_AGAIN}\n{cause}".rstrip())

    async def _create_objects(
        self, planned: Sequence[JsonObject], data: Mapping[str, ClaimData], *, warnings: list[str]
    ) -> list[str]:
        """Create objects, add to `warnings`, and return a message for each failure."""
        failures = []
        new_uids = {}
        for saved in planned:
            kind = objects.kind_of(saved)
            tree = objects.as_new(saved)
            try:
                if kind == objects.CLAIM:
                    created = await self._create_claim(tree, data.get(_key(tree).name))
                elif kind == "Service":
                    created = await self._create_service(tree, warnings)
                else:
                    created = await self._create(tree)
                new_uids[saved["metadata"]["uid"]] = created["metadata"]["uid"]
            except StatusError as error:
                failures.append(f"{kind} {_key(saved).name}: {error}")
                if kind in objects.PREREQUISITES:
                    return [*failures, "The workloads were not restored, because they depend on that object."]
        for saved in planned:
            if saved["metadata"]["uid"] in new_uids and (fields := objects.ownership_of(saved, new_uids)):
                try:
                    await self._client.patch(self._resource(saved), _key(saved), {"metadata": fields})
                except StatusError as error:
                    warnings.append(f"cannot set the owners of {saved['kind']} {_key(saved).name}: {error}")
        return failures

    async def _create_service(self, tree: JsonObject, warnings: list[str]) -> JsonObject:
        try:
            return await self._create(tree)
        except Invalid as error:
            warnings.append(f"the Service {_key(tree).name} gets a new address and new node ports: {error}")
            return await self._create(objects.with_new_addresses(tree))

    async def _create_claim(self, tree: JsonObject, data: ClaimData | None) -> JsonObject:
        """Create a claim, and then its volume. Without data, it names a missing volume and stays Pending."""
        if data is None:
            return await self._create(tree)
        name = data.persistent.metadata.name
        created = await self._create(tree | {"spec": tree["spec"] | {"volumeName": name}})
        claim = msgspec.convert(created, Claim)
        if claim.spec.volume_name not in {"", name} or claim.metadata.deletion_timestamp:
            raise Conflict(f"another claim with the name {key_of(claim)} exists. Delete it first")
        await self._client.patch(PERSISTENT_VOLUME_CLAIMS, key_of(claim), {"spec": {"volumeName": name}})
        volume = replace(
            data.persistent, spec=replace(data.persistent.spec, claim_ref=claim_reference(claim))
        )
        try:
            await self._client.get(PERSISTENT_VOLUMES, key_of(volume))
        except NotFound:
            await self._client.create(PERSISTENT_VOLUMES, volume)
        else:
            patch = {"spec": {"claimRef": volume.spec.claim_ref}}
            await self._client.patch(PERSISTENT_VOLUMES, key_of(volume), patch)
        return created

    async def _create(self, tree: JsonObject) -> JsonObject:
        """Return the object with this name, after creating it if it is missing."""
        resource = self._resource(tree)
        try:
            await self._client.get(resource, _key(tree))
        except NotFound:
            with suppress(AlreadyExists):
                return await self._client.create(resource, tree)
        if objects.kind_of(tree) == "ServiceAccount":
            # A controller creates the account `default` at once, but without its pull secrets.
            return await self._client.patch(resource, _key(tree), tree)
        return await self._client.get(resource, _key(tree))

    def _resource(self, tree: JsonObject) -> Resource[JsonObject]:
        if (resource := self._scheme.by_kind(tree["apiVersion"], tree["kind"])) is None:
            raise NotFound("the cluster does not serve this kind. Install its CustomResourceDefinition")
        return untyped(resource)

    async def _read_storage(self) -> Storage:
        async def by_name(resource: AnyResource) -> dict[str, Any]:
            return {each.metadata.name: each for each in (await self._client.list(resource)).items}

        return Storage(
            local=await by_name(LOCAL_VOLUMES),
            persistent=await by_name(PERSISTENT_VOLUMES),
            classes=await by_name(STORAGE_CLASSES),
            nodes=await by_name(NODES),
        )


def _limit(before: float | None) -> float:
    return math.inf if before is None else before


def _canceled(name: str) -> Conflict:
    return Conflict(f"the restore was canceled, because the namespace {name} was deleted")


def _selection_of(meta: meta_v1.ObjectMeta) -> RestoreSelection:
    try:
        return decode_json(meta.annotations[UNFINISHED_RESTORE].encode(), RestoreSelection)
    except MalformedData as error:
        raise Conflict(f"the annotation {UNFINISHED_RESTORE} is invalid: {error}. {START_AGAIN}") from error


def _unfinished_namespace(source: Source, request: RecoveryRequest) -> JsonObject:
    selection = RestoreSelection(
        uid=source.uid, source=source.description, before=request.before, node=request.node
    )
    saved = source.objects[0]
    tree = objects.as_new(saved)
    annotations = tree["metadata"].setdefault("annotations", {})
    annotations[UNFINISHED_RESTORE] = msgspec.json.encode(selection).decode()
    annotations[REPOSITORY_ANNOTATION] = namespace_repository(msgspec.convert(saved, core_v1.Namespace))
    return tree


def _key(tree: JsonObject) -> Key:
    return Key(tree["metadata"].get("namespace", ""), tree["metadata"]["name"])


def _describe(claim: Claim, data: ClaimData | None) -> RecoveredClaim:
    if data is None:
        return RecoveredClaim(name=claim.metadata.name)
    return RecoveredClaim(
        name=claim.metadata.name, volume=data.persistent.metadata.name, data=data.description
    )
