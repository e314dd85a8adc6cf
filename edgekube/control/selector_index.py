"""Index of label selectors: finds those that may match an object without trying them all."""

from collections.abc import Hashable, Iterator
from typing import Generic, TypeVar

from edgekube.api.helpers.selectors import Labels
from edgekube.api.types import meta_v1

K = TypeVar("K", bound=Hashable)

_Place = tuple[str, str, str]
"""A namespace ("" for any) and a label that is demanded ("", "" for none)."""


class SelectorIndex(Generic[K]):
    """Keys of selectors by namespace and one label each; `candidates` may name some that do not match."""

    def __init__(self) -> None:
        self._places: dict[K, _Place] = {}
        self._found: dict[_Place, dict[K, None]] = {}

    def put(self, key: K, namespace: str, selector: meta_v1.LabelSelector | None) -> None:
        """Add or replace a selector for objects of a namespace ("": of any); None matches all."""
        self.drop(key)
        demanded = min(selector.match_labels.items(), default=("", "")) if selector is not None else ("", "")
        place = self._places[key] = (namespace, *demanded)
        self._found.setdefault(place, {})[key] = None

    def drop(self, key: K) -> None:
        """Remove a selector, if it is there."""
        place = self._places.pop(key, None)
        if place is not None:
            held = self._found[place]
            del held[key]
            if not held:
                del self._found[place]

    def candidates(self, namespace: str, labels: Labels) -> Iterator[K]:
        """Yield every key whose selector may match an object, each once."""
        for where in (namespace, ""):
            yield from self._found.get((where, "", ""), ())
            for name, value in labels.items():
                yield from self._found.get((where, name, value), ())
