"""Describe the revisions of a workload, and choose the one that an undo restores. This module does no I/O."""

from collections.abc import Sequence

import msgspec

from edgekube.api.edge import stamp
from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRollout, StagedRolloutStatus
from edgekube.api.types import core_v1
from edgekube.cli.rollout.workloads import Revision
from edgekube.lib.json_types import JsonObject

SHORT_DIGEST_LENGTH = len("sha256:") + 12


def outcome(revision: Revision, status: StagedRolloutStatus) -> str:
    """Return Stable, Complete, Withdrawn, Failed or Unfinished, or "" if the status does not show it."""
    decisions = [
        each for each in status.history if (each.subject, each.revision) == ("rollout", revision.hash)
    ]
    if revision.hash in status.withdrawn_revisions:
        return "Withdrawn"
    if decisions and decisions[-1].reason == "TooManyFailures":
        return "Failed"
    if revision.hash == status.stable_revision:
        return "Stable"
    if revision.hash == status.previous_revision or any(each.state == "Complete" for each in decisions):
        return "Complete"
    return "Unfinished" if decisions else ""


def last_working(earlier: Sequence[Revision], status: StagedRolloutStatus) -> Revision | None:
    """Return the newest revision whose rollout has completed, or else the newest with an unknown outcome."""
    newest = {outcome(each, status): each for each in earlier}
    return newest.get("Complete") or newest.get("")


def restored_template(revision: Revision, rollout: StagedRollout | None) -> JsonObject:
    """Return the template that restores a revision. Without a stamp, it would get the newest contents."""
    template = msgspec.convert(revision.template, core_v1.PodTemplateSpec)
    if rollout is None or stamp.contents_of(template) or revision.hash == rollout.status.stable_revision:
        return revision.template
    restored: JsonObject = msgspec.to_builtins(stamp.stamped(template, _contents(revision, rollout)))
    return restored


def history_rows(revisions: Sequence[Revision], rollout: StagedRollout | None) -> list[JsonObject]:
    """Return the rows of `edgekube rollout history`. With a policy, they also show outcomes and contents."""
    rows = []
    for previous, each in zip([*revisions[:1], *revisions], revisions, strict=False):
        images = [container["image"] for container in each.template["spec"]["containers"]]
        row: JsonObject = {"revision": each.number, "hash": each.hash, "images": images}
        if rollout is not None:
            digests = (found.digest for found in rollout.status.image_digests if found.revision == each.hash)
            changed = _contents(previous, rollout).items() ^ _contents(each, rollout).items()
            row["digests"] = [digest[:SHORT_DIGEST_LENGTH] for digest in digests]
            row["outcome"] = outcome(each, rollout.status) or None
            row["edited"] = sorted(
                {stamp.source_of(entry) for entry, value in changed if value and stamp.is_config(entry)}
            )
        rows.append(row | {"cause": each.cause})
    return rows


def _contents(revision: Revision, rollout: StagedRollout) -> stamp.Contents:
    template = msgspec.convert(revision.template, core_v1.PodTemplateSpec)
    return {**stamp.contents_of(template), **stamp.record_of(rollout).supplements.get(revision.hash, {})}
