"""Computes the difference between the API objects that a node should have and those it has.

The functions in this module do no I/O.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from edgekube.api.edge.endpoints_on_demand import SUBSCRIPTIONS_PATH
from edgekube.protocol.wire import ObjectDelta
from edgekube.server.hub.object_refs import CLAIMS, CONFIG_MAPS, PODS, SECRETS, VOLUMES, ObjectRef

MAX_MESSAGE_BYTES = 256 << 10
"""The maximum total size of the objects in one message. A larger object is sent in a message of its own."""
SEND_ORDER = {CONFIG_MAPS: 0, SECRETS: 1, CLAIMS: 2, VOLUMES: 3, SUBSCRIPTIONS_PATH: 6, PODS: 9}
"""The order in which resources are sent, lowest first. Pods come after the objects that they refer to."""


@dataclass(frozen=True, slots=True)
class ObjectDiff:
    """The objects that must be sent to a node, and those that the node must delete."""

    changed: tuple[ObjectRef, ...]
    removed: tuple[ObjectRef, ...]


def diff_versions(desired: Mapping[ObjectRef, str], known: Mapping[ObjectRef, str]) -> ObjectDiff:
    """Compare the desired version of each object with the version that the node has."""
    differing = {ref for ref, _version in desired.items() ^ known.items()}
    changed = [ref for ref in differing if ref in desired]
    changed.sort(key=lambda ref: (SEND_ORDER.get(ref.path, 5), ref))
    return ObjectDiff(tuple(changed), tuple(sorted(differing.difference(changed))))


def split_messages(deltas: Iterable[ObjectDelta]) -> Iterator[tuple[ObjectDelta, ...]]:
    """Split object changes into batches of at most `MAX_MESSAGE_BYTES`, one for each message."""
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
