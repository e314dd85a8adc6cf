"""Look up cached objects by a derived value, like client-go's Indexer."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable
from typing import Any, Generic, TypeVar

from edgekube.api.resource import Key, Object, key_of
from edgekube.client.control.object_cache import Lister

T = TypeVar("T", bound=Object)
V = TypeVar("V", bound=Hashable)


def namespace_of(obj: Object) -> Iterable[str]:
    """Return the namespace of an object as its index value."""
    return (obj.metadata.namespace,)


def node_of(pod: Any) -> Iterable[str]:
    """Return the node name of a pod as its index value. Unscheduled pods are not indexed."""
    return (pod.spec.node_name,) if pod.spec.node_name else ()


class Index(Generic[T, V]):
    """An index that looks up cached objects by a derived value, such as a pod's node name.

    The function `values` returns the values under which an object is indexed.
    """

    def __init__(self, reader: Lister[T], values: Callable[[T], Iterable[V]]) -> None:
        self._values = values
        self._found: defaultdict[V, dict[Key, T]] = defaultdict(dict)
        reader.subscribe(self._follow)

    def of(self, value: V) -> tuple[T, ...]:
        """Return the objects that are indexed under `value`."""
        found = self._found.get(value)
        return tuple(found.values()) if found else ()

    def count(self, value: V) -> int:
        """Return the number of objects that are indexed under `value`."""
        return len(self._found.get(value, ()))

    def _follow(self, old: T | None, new: T | None) -> None:
        before = tuple(self._values(old)) if old is not None else ()
        after = tuple(self._values(new)) if new is not None else ()
        if not (before or after):
            return
        key = key_of(new or old)  # type: ignore[arg-type] # one of them is there
        for value in () if before == after else set(before).difference(after):
            if (found := self._found.get(value)) is not None:
                found.pop(key, None)
                if not found:
                    del self._found[value]
        if new is not None:
            for value in after:
                self._found[value][key] = new
