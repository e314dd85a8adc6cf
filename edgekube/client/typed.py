"""API client with typed objects: get, list, create, update, patch, delete and watch over a transport."""

from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import msgspec

from edgekube.api.resource import Key, Resource
from edgekube.api.types import meta_v1
from edgekube.client.base import ApiRequest, ApiTransport, Unreachable
from edgekube.lib.time_budget import TimeBudget

T = TypeVar("T")

MERGE_PATCH = "application/merge-patch+json"
STRATEGIC_MERGE_PATCH = "application/strategic-merge-patch+json"
JSON_PATCH = "application/json-patch+json"


class _RawList(msgspec.Struct):
    metadata: meta_v1.ListMeta
    items: list[msgspec.Raw] = []


@dataclass(frozen=True, slots=True)
class ObjectList(Generic[T]):
    """A page of a list, as of `resource_version`; `continue_` is "" on the last page."""

    items: Sequence[T]
    resource_version: str
    continue_: str = ""


class WatchEvent(msgspec.Struct, Generic[T], frozen=True):
    """One watch event; a BOOKMARK carries only metadata.resourceVersion and so has no object."""

    type: str
    resource_version: str
    object: T | None


class _KindOnly(msgspec.Struct):
    kind: str = ""


class _Version(msgspec.Struct, rename="camel"):
    resource_version: str = ""


class _Bookmark(msgspec.Struct):
    """All that is read of a bookmark; servers leave nulls in the rest of its metadata."""

    metadata: _Version


def _options(**values: str | int | bool | None) -> dict[str, str]:
    return {
        name: ("true" if value else "false") if isinstance(value, bool) else str(value)
        for name, value in values.items()
        if value not in (None, "", 0)
    }


class Client:
    """CRUD and watch. `field_manager` is recorded in managedFields. Raises StatusError subclasses, Unreachable."""

    def __init__(self, transport: ApiTransport, *, field_manager: str = "edgekube") -> None:
        self.transport = transport
        self._write = {"fieldManager": field_manager}

    async def get(self, resource: Resource[T], key: Key, *, subresource: str = "") -> T:
        """Return one object; raises NotFound."""
        call = ApiRequest(
            verb="get", resource=resource, namespace=key.namespace, name=key.name, subresource=subresource
        )
        return _decode(await self.transport.do(call), resource.type)

    async def list(
        self,
        resource: Resource[T],
        *,
        namespace: str = "",
        labels: str = "",
        fields: str = "",
        limit: int = 0,
        continue_: str = "",
        resource_version: str = "",
    ) -> ObjectList[T]:
        """Return the objects a label and a field selector choose, in `namespace` or in all ("")."""
        query = _options(
            labelSelector=labels,
            fieldSelector=fields,
            limit=limit,
            resourceVersion=resource_version,
            **{"continue": continue_},
        )
        body = await self.transport.do(
            ApiRequest(verb="list", resource=resource, namespace=namespace, query=query)
        )
        raw = _decode(body, _RawList)
        decoder = msgspec.json.Decoder(resource.type)
        items: list[T] = []
        budget = TimeBudget()
        for item in raw.items:
            await budget.checkpoint()
            items.append(_read(decoder, item))
        return ObjectList(items, raw.metadata.resource_version, raw.metadata.continue_)

    async def create(
        self, resource: Resource[T], obj: T, *, namespace: str = "", name: str = "", subresource: str = ""
    ) -> T:
        """Create and return as stored; `name` is needed only with a subresource (e.g. binding)."""
        space = namespace or _meta(obj).namespace
        call = ApiRequest(
            verb="create",
            resource=resource,
            namespace=space,
            name=name,
            subresource=subresource,
            query=self._write,
            body=msgspec.json.encode(obj),
        )
        return _decode(await self.transport.do(call), resource.type)

    async def post(self, resource: Resource[Any], key: Key, subresource: str, body: object) -> bytes:
        """
        POST, and return the answer unread.

        For subresources whose kind is not the resource's own (binding, eviction, token), and for new
        objects whose stored form nobody needs (`key` without a name, `subresource` "").
        """
        call = ApiRequest(
            verb="create",
            resource=resource,
            namespace=key.namespace,
            name=key.name,
            subresource=subresource,
            query=self._write,
            body=msgspec.json.encode(body),
        )
        return await self.transport.do(call)

    async def update(self, resource: Resource[T], obj: T, *, subresource: str = "") -> T:
        """Replace; raises Conflict when the object carries an old resourceVersion."""
        meta = _meta(obj)
        call = ApiRequest(
            verb="update",
            resource=resource,
            namespace=meta.namespace,
            name=meta.name,
            subresource=subresource,
            query=self._write,
            body=msgspec.json.encode(obj),
        )
        return _decode(await self.transport.do(call), resource.type)

    async def patch(
        self,
        resource: Resource[T],
        key: Key,
        patch: object,
        *,
        kind: str = MERGE_PATCH,
        subresource: str = "",
    ) -> T:
        """Patch with `patch` (a JSON tree) of media type `kind`."""
        call = ApiRequest(
            verb="patch",
            resource=resource,
            namespace=key.namespace,
            name=key.name,
            subresource=subresource,
            query=self._write,
            body=msgspec.json.encode(patch),
            content_type=kind,
        )
        return _decode(await self.transport.do(call), resource.type)

    async def delete(
        self,
        resource: Resource[T],
        key: Key,
        *,
        grace: int | None = None,
        propagation: str = "",
        uid: str = "",
        resource_version: str = "",
    ) -> T | None:
        """
        Delete; `uid` and `resource_version` are preconditions, `propagation` is Background, Foreground or Orphan.

        Return the object as it is now when the server shows it (it may wait for finalizers or its
        grace period), None when the server answers with a Status.
        """
        preconditions = _options(uid=uid, resourceVersion=resource_version)
        options: dict[str, Any] = {"apiVersion": "v1", "kind": "DeleteOptions"}
        if grace is not None:
            options["gracePeriodSeconds"] = grace
        if propagation:
            options["propagationPolicy"] = propagation
        if preconditions:
            options["preconditions"] = preconditions
        call = ApiRequest(
            verb="delete",
            resource=resource,
            namespace=key.namespace,
            name=key.name,
            body=msgspec.json.encode(options),
        )
        answer = await self.transport.do(call)
        if _decode(answer, _KindOnly).kind in {"Status", ""}:
            return None
        return _decode(answer, resource.type)

    async def delete_collection(
        self,
        resource: Resource[Any],
        *,
        namespace: str = "",
        labels: str = "",
        fields: str = "",
        propagation: str = "",
    ) -> None:
        """Delete all objects the selectors choose, in `namespace`; `propagation` as for `delete`."""
        query = _options(labelSelector=labels, fieldSelector=fields, propagationPolicy=propagation)
        await self.transport.do(
            ApiRequest(verb="deletecollection", resource=resource, namespace=namespace, query=query)
        )

    async def watch(
        self,
        resource: Resource[T],
        *,
        namespace: str = "",
        since: str = "",
        labels: str = "",
        fields: str = "",
        options: Mapping[str, str] | None = None,
    ) -> AsyncIterator[WatchEvent[T]]:
        """Yield changes after resource version `since`, with bookmarks; raises Expired to ask for a new list."""
        query = {
            "watch": "true",
            "allowWatchBookmarks": "true",
            **_options(resourceVersion=since, labelSelector=labels, fieldSelector=fields),
            **(options or {}),
        }
        decoder = msgspec.json.Decoder(resource.type)
        bookmark = msgspec.json.Decoder(_Bookmark)
        call = ApiRequest(verb="watch", resource=resource, namespace=namespace, query=query)
        async for event in self.transport.watch(call):
            if event.type == "BOOKMARK":
                yield WatchEvent(event.type, _read(bookmark, event.raw).metadata.resource_version, None)
                continue
            obj = _read(decoder, event.raw)
            yield WatchEvent(event.type, _meta(obj).resource_version, obj)


def _read(decoder: msgspec.json.Decoder[T], raw: bytes | msgspec.Raw) -> T:
    try:
        return decoder.decode(raw)
    except msgspec.DecodeError as error:
        raise _unreadable(error) from error


def _decode(raw: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(raw, type=kind)
    except msgspec.DecodeError as error:
        raise _unreadable(error) from error


def _unreadable(error: msgspec.DecodeError) -> Unreachable:
    # Not the API's words: a captive portal, a proxy, or a cluster of another age.
    return Unreachable(f"the answer cannot be read: {error}")


def _meta(obj: object) -> meta_v1.ObjectMeta:
    if isinstance(obj, dict):
        return msgspec.convert(obj.get("metadata", {}), meta_v1.ObjectMeta)
    meta = obj.metadata  # type: ignore[attr-defined]
    assert isinstance(meta, meta_v1.ObjectMeta)
    return meta
