"""Difference between the objects a node should have and those it has. Pure."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from edgekube.api.edge.endpoints_on_demand import SUBSCRIPTIONS_PATH
from edgekube.hub.object_refs import CLAIMS, CONFIG_MAPS, PODS, SECRETS, VOLUMES, ObjectRef
from edgekube.transport.wire import ObjectDelta

MAX_MESSAGE_BYTES = 256 << 10
"""Bytes of objects in one message, unless one object alone is larger."""
SEND_ORDER = {CONFIG_MAPS: 0, SECRETS: 1, CLAIMS: 2, VOLUMES: 3, SUBSCRIPTIONS_PATH: 6, PODS: 9}
"""What pods refer to goes first."""


@dataclass(frozen=True, slots=True)
class ObjectDiff:
    """Objects to send, and objects to delete."""

    changed: tuple[ObjectRef, ...]
    removed: tuple[ObjectRef, ...]


def diff_versions(desired: Mapping[ObjectRef, str], known: Mapping[ObjectRef, str]) -> ObjectDiff:
    """Compare versions by object."""
    differing = {ref for ref, _version in desired.items() ^ known.items()}
    changed = [ref for ref in differing if ref in desired]
    changed.sort(key=lambda ref: (SEND_ORDER.get(ref.path, 5), ref))
    return ObjectDiff(tuple(changed), tuple(sorted(differing.difference(changed))))


def split_messages(deltas: Iterable[ObjectDelta]) -> Iterator[tuple[ObjectDelta, ...]]:
    """Cut into messages."""
    batch: list[ObjectDelta] = []
    size = 0
    for delta in deltas:
        if batch and size + len(delta.raw) > MAX_MESSAGE_BYTES:
            yield tuple(batch)
            batch = []
            size = 0
        batch.append(delta)
        size += len(delta.raw)
    if batch:
        yield tuple(batch)
