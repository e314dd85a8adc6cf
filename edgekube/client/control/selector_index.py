"""Find the label selectors that may match an object, without evaluating all selectors."""

from collections.abc import Hashable, Iterator
from typing import Generic, TypeVar

from edgekube.api.helpers.selectors import Labels
from edgekube.api.types import meta_v1

K = TypeVar("K", bound=Hashable)

_Bucket = tuple[str, str, str]
"""A namespace, and the name and value of a required label.

Empty strings mean any namespace or no required label.
"""


class SelectorIndex(Generic[K]):
    """An index of label selectors by namespace and by one label that each selector requires.

    The `candidates` method may return selectors that do not match an object, so the caller must still
    evaluate them.
    """

    def __init__(self) -> None:
        self._bucket_by_key: dict[K, _Bucket] = {}
        self._keys_by_bucket: dict[_Bucket, dict[K, None]] = {}

    def put(self, key: K, namespace: str, selector: meta_v1.LabelSelector | None) -> None:
        """Add or replace a selector.

        Args:
            key: The identifier of the selector, usually the key of its owner.
            namespace: The namespace that the selector applies to, or "" for all namespaces.
            selector: The selector. None matches all objects.
        """
        self.drop(key)
        required_label = (
            min(selector.match_labels.items(), default=("", "")) if selector is not None else ("", "")
        )
        bucket = self._bucket_by_key[key] = (namespace, *required_label)
        self._keys_by_bucket.setdefault(bucket, {})[key] = None

    def drop(self, key: K) -> None:
        """Remove a label selector from the index, if it is there."""
        bucket = self._bucket_by_key.pop(key, None)
        if bucket is not None:
            keys = self._keys_by_bucket[bucket]
            del keys[key]
            if not keys:
                del self._keys_by_bucket[bucket]

    def candidates(self, namespace: str, labels: Labels) -> Iterator[K]:
        """Yield the key of each selector that may match an object with this namespace and labels."""
        for scope in (namespace, ""):
            yield from self._keys_by_bucket.get((scope, "", ""), ())
            for name, value in labels.items():
                yield from self._keys_by_bucket.get((scope, name, value), ())
