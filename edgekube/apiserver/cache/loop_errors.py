"""Reports the exceptions in the API server's own control loops as events on the objects that caused them."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from edgekube.api.errors import StatusError
from edgekube.api.resource import AnyResource
from edgekube.api.types import meta_v1
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.client.control.object_errors import ObjectErrors


@dataclass(frozen=True, slots=True, kw_only=True)
class _Subject:
    """The fields of an object that an event needs. They are available even if it cannot be decoded."""

    api_version: str
    kind: str
    metadata: meta_v1.ObjectMeta


class LoopErrors:
    """Reports the exceptions of a loop that handles the objects of one cluster-scoped resource by name."""

    def __init__(self, errors: ObjectErrors, caches: WatchCaches, *, resource: AnyResource) -> None:
        self._errors = errors
        self._caches = caches
        self._resource = resource

    @contextmanager
    def isolate(self, name: str) -> Iterator[None]:
        """Report an unexpected exception from the block instead of raising it.

        API errors and an unavailable store are expected, so they are raised for the loop to handle.
        """
        try:
            yield
        except (StatusError, StoreUnavailable):
            raise
        except Exception as error:  # noqa: BLE001 - `report` logs it
            entry = self._caches.of(self._resource).get("", name)
            subject = _Subject(
                api_version=self._resource.api_version,
                kind=self._resource.kind,
                metadata=meta_v1.ObjectMeta(name=name, uid=entry.uid if entry else ""),
            )
            self._errors.report(subject, error, component="apiserver")
