"""Decides when a pod template gets a new stamp. The functions in this module do no I/O."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from edgekube.api.edge.pod_config import ConfigObject
from edgekube.api.edge.stamp import (
    Contents,
    Record,
    is_config,
    scope_of,
    source_of,
)
from edgekube.server.controllers.rollouts.contents.copies import CopyRef
from edgekube.server.controllers.rollouts.contents.originals import values_of
from edgekube.server.controllers.rollouts.contents.pushes import without_unpushed
from edgekube.server.controllers.rollouts.contents.revisions import NEXT

MAX_SUPPLEMENT_ENTRIES = 200
"""The size of a supplement beyond which new overrides become a revision, which keeps the record small."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedContents:
    """The state from which the stamp of a workload is decided."""

    stamp: Contents
    revision: str
    """The revision that has the workload's template, including its stamp, or `NEXT`."""
    unstamped_revision: str
    """The revision that has the workload's template without any stamp, or `NEXT`."""
    stable_revision: str
    revisions_in_use: Collection[str]
    live: Contents
    """The contents of the originals."""
    record: Record
    copies: Mapping[CopyRef, ConfigObject]
    running_scopes: Collection[str]
    """The scopes that apply to any node on which a pod of the workload has started."""


class Plan(NamedTuple):
    """The stamp that the template must have, and the record to store after it."""

    stamp: Contents
    record: Record
    undone: str = ""
    """An entry whose original has values that an undo has withdrawn, or ""."""


def plan(observed: ObservedContents) -> Plan:
    """Keep the stamp of a known revision until an original changes. Any other template gets the originals."""
    live = observed.live
    seen = observed.record.seen
    supplements = dict(observed.record.supplements)
    # `kubectl replace` removes the stamp, which must not restore an old revision from before the policy.
    is_known = observed.revision != NEXT and (observed.stamp or observed.revision == observed.stable_revision)
    # `edgekube rollout undo` restores such a revision by using its supplement as the stamp.
    is_restored = observed.stamp and observed.stamp == supplements.get(observed.unstamped_revision)
    restored = _still_restored(observed.record.restored_pushes, observed)
    if (is_known or is_restored) and seen is not None:
        additions = _unused_overrides(observed, seen)
        for revision in {*observed.revisions_in_use, observed.revision} if additions else ():
            supplements[revision] = supplements.get(revision, {}) | additions
        current = {**observed.stamp, **supplements.get(observed.revision, {})}
        restored = _still_restored(current, observed)
        undone = min(_differences(current, live, copies=observed.copies), default="")
        # An undo can also change which sources the template uses.
        common = set(map(source_of, seen)) & set(map(source_of, live))
        edited = _differences(seen | additions, live, copies=observed.copies)
        if not undone or common.isdisjoint(map(source_of, edited)):
            return Plan(
                observed.stamp,
                Record(seen=dict(live), supplements=supplements, restored_pushes=restored),
                undone,
            )
    # Without these entries, the stamp could equal that of a revision whose supplement has a deleted override.
    deleted = {entry: "" for each in supplements.values() for entry in each if scope_of(entry)}
    record = Record(seen=dict(live), supplements=supplements, restored_pushes=restored)
    return Plan({**deleted, **without_unpushed(live), **restored}, record, min(restored, default=""))


def _still_restored(contents: Contents, observed: ObservedContents) -> dict[str, str]:
    """Return the images that differ from their newest push, although that push is not a new one."""
    seen = observed.record.seen or {}
    return {
        entry: contents[entry]
        for entry, newest in observed.live.items()
        if not is_config(entry)
        and contents.get(entry, newest) != newest
        and seen.get(entry, newest) == newest
    }


def _unused_overrides(observed: ObservedContents, seen: Contents) -> dict[str, str]:
    """Return the new overrides that affect no running pod, such as those of a shop that is being set up.

    They are added to the existing revisions, so that the shop starts with its values even during a rollout.
    """
    found = {
        entry: observed.live[entry]
        for entry in observed.live.keys() - seen.keys()
        if scope_of(entry) and scope_of(entry) not in observed.running_scopes
    }
    size = len(found) + len(observed.record.supplements.get(observed.revision, ()))
    return found if size <= MAX_SUPPLEMENT_ENTRIES else {}


def _differences(
    first: Contents, second: Contents, *, copies: Mapping[CopyRef, ConfigObject]
) -> Iterator[str]:
    """Yield the entries whose values differ. After a rotation, several copies have the same values."""
    for entry in {entry for entry, value in first.items() ^ second.items() if value}:
        old, new = (copies.get(CopyRef(source_of(entry), each.get(entry, ""))) for each in (first, second))
        if not is_config(entry) or old is None or new is None or values_of(old) != values_of(new):
            yield entry
