"""An API client that gets, lists, creates, updates, patches, deletes and watches typed objects."""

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


class _ListMeta(msgspec.Struct, rename="camel"):
    resource_version: str = ""
    continue_: str = msgspec.field(default="", name="continue")
    quarantined: frozenset[Key] = frozenset()


class _RawList(msgspec.Struct):
    metadata: _ListMeta
    items: list[msgspec.Raw] = []


@dataclass(frozen=True, slots=True)
class ObjectList(Generic[T]):
    """One page of the objects that a list request returns.

    `resource_version` is the resourceVersion of the list. `continue_` is the token for requesting the next
    page, or "" on the last page.
    """

    items: Sequence[T]
    resource_version: str
    continue_: str = ""
    quarantined: frozenset[Key] = frozenset()
    """The objects that exist but cannot be read. Only an API server in the same process reports them."""


class WatchEvent(msgspec.Struct, Generic[T], frozen=True):
    """A watch event. For a BOOKMARK, only `resource_version` is set and `object` is None."""

    type: str
    resource_version: str
    object: T | None


class _KindOnly(msgspec.Struct):
    kind: str = ""


class _Version(msgspec.Struct, rename="camel"):
    resource_version: str = ""


class _Bookmark(msgspec.Struct):
    """The decoded part of a watch BOOKMARK event, which is only its resourceVersion.

    API servers send nulls in the other metadata fields.
    """

    metadata: _Version


def _options(**values: str | int | bool | None) -> dict[str, str]:
    return {
        name: ("true" if value else "false") if isinstance(value, bool) else str(value)
        for name, value in values.items()
        if value not in (None, "", 0)
    }


class Client:
    """A typed client for the Kubernetes API.

    `field_manager` is the name that writes record in managedFields. All methods raise a subclass of
    `StatusError` for an error response, and `Unreachable` if there is no response.
    """

    def __init__(self, transport: ApiTransport, *, field_manager: str = "edgekube") -> None:
        self.transport = transport
        self._write = {"fieldManager": field_manager}

    async def get(self, resource: Resource[T], key: Key, *, subresource: str = "") -> T:
        """Return one object.

        Args:
            resource: The resource type.
            key: The namespace and name of the object.
            subresource: The subresource to read, or "" for the object itself.

        Raises:
            NotFound: The object does not exist.
        """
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
        """Return the objects that match the selectors.

        Args:
            resource: The resource type.
            namespace: The namespace, or "" for all namespaces.
            labels: A label selector, or "" for no filter.
            fields: A field selector, or "" for no filter.
            limit: The maximum number of objects per page, or 0 for no limit.
            continue_: The continue token of the previous page.
            resource_version: The `resourceVersion` parameter, or "" for the latest state.
        """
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
        return ObjectList(
            items, raw.metadata.resource_version, raw.metadata.continue_, raw.metadata.quarantined
        )

    async def create(self, resource: Resource[T], obj: T, *, namespace: str = "", dry_run: bool = False) -> T:
        """Create an object and return it as it was stored.

        Args:
            resource: The resource type.
            obj: The object to create.
            namespace: The namespace, or "" to use the one in the object's metadata.
            dry_run: Run admission and validation, but do not store the object.
        """
        target_namespace = namespace or _meta(obj).namespace
        call = ApiRequest(
            verb="create",
            resource=resource,
            namespace=target_namespace,
            query=self._write | {"dryRun": "All"} if dry_run else self._write,
            body=msgspec.json.encode(obj),
        )
        return _decode(await self.transport.do(call), resource.type)

    async def post(self, resource: Resource[Any], key: Key, subresource: str, body: object) -> bytes:
        """Send a POST request and return the response body without decoding it.

        Use this for subresources that have their own kind, such as binding, eviction and token. It can also
        create an object when the stored result is not needed.

        Args:
            resource: The resource type.
            key: The key of the parent object. To create an object, leave the name empty.
            subresource: The subresource, or "" to create an object.
            body: The value to send as JSON.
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
        """Replace an object and return it as it was stored.

        Args:
            resource: The resource type.
            obj: The new version of the object.
            subresource: The subresource to replace, such as "status", or "" for the object itself.

        Raises:
            Conflict: The object's resourceVersion is out of date.
        """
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
        """Patch an object and return the result.

        Args:
            resource: The resource type.
            key: The namespace and name of the object.
            patch: The patch, as a value that can be encoded as JSON.
            kind: The media type of the patch.
            subresource: The subresource to patch, or "" for the object itself.
        """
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
        """Delete an object.

        Args:
            resource: The resource type.
            key: The namespace and name of the object.
            grace: The grace period in seconds, or None for the default.
            propagation: Background, Foreground or Orphan, or "" for the default.
            uid: If set, the object is deleted only if it has this UID.
            resource_version: If set, the object is deleted only if it has this resourceVersion.

        Returns:
            The object, which may still be waiting for finalizers or its grace period. None if the server
            responds with a Status instead.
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
        response = await self.transport.do(call)
        if _decode(response, _KindOnly).kind in {"Status", ""}:
            return None
        return _decode(response, resource.type)

    async def delete_collection(
        self, resource: Resource[Any], *, namespace: str = "", fields: str = "", propagation: str = ""
    ) -> None:
        """Delete all objects that match the field selector.

        Args:
            resource: The resource type.
            namespace: The namespace of the objects.
            fields: A field selector, or "" for no filter.
            propagation: Background, Foreground or Orphan, or "" for the default.
        """
        query = _options(fieldSelector=fields, propagationPolicy=propagation)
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
        """Yield watch events, including bookmarks.

        Args:
            resource: The resource type.
            namespace: The namespace, or "" for all namespaces.
            since: The resourceVersion after which events are sent.
            labels: A label selector, or "" for no filter.
            fields: A field selector, or "" for no filter.
            options: Additional query parameters.

        Raises:
            Expired: The history since that version was compacted, so the caller must list again.
        """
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
    # The response may come from a captive portal, a proxy or a cluster of another version.
    return Unreachable(f"the server's response cannot be decoded: {error}")


def _meta(obj: object) -> meta_v1.ObjectMeta:
    if isinstance(obj, dict):
        return msgspec.convert(obj.get("metadata", {}), meta_v1.ObjectMeta)
    meta = obj.metadata  # type: ignore[attr-defined]
    assert isinstance(meta, meta_v1.ObjectMeta)
    return meta
