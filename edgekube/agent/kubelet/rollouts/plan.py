"""Decides how a switch from a pod's old version to its new version proceeds.

A switch is `Waiting` until the new version has everything that it needs. In the `Trial`, the new version runs
instead of the old one. The switch is `Committed` if the new version stays ready, and `RolledBack` if it does
not. The functions in this module do no I/O.
"""

from dataclasses import dataclass
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.pod_rollouts import COMMITTED, ROLLED_BACK, TRIAL, WAITING

MAX_RESTARTS = 3
"""The number of restarts of one container after which a trial fails before its timeout."""
MAX_REBOOTS = 3
"""The number of reboots after which a trial fails, because the new version may be what crashes the node."""


class SwitchRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The durable state of one switch."""

    id: str
    """The ID of the update."""
    phase: str = WAITING
    failure: str = ""
    """The reason why the switch was rolled back."""
    overlaps: bool = False
    """Whether the old pod keeps running during the trial."""
    boot_id: str = ""
    """The last boot in which the trial ran."""
    reboots: int = 0
    previous_images: dict[str, str] = {}
    """For a switch within one pod, the images to go back to, by container name."""
    image_ids: dict[str, str] = {}
    """The IDs of the images that the switch needs, by reference. They make the registry unnecessary."""


class Trial(NamedTuple):
    """The measurements of a trial in the current agent process. Durations are from the monotonic clock."""

    seconds: float = 0.0
    """The time since the new version was allowed to start."""
    ready_seconds: float | None = None
    """The time for which the pod has been ready without a break, or None if it is not ready."""
    restarts: int = 0
    """The highest number of restarts among the pod's containers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedSwitch:
    """The facts from which the next state of a switch follows."""

    boot_id: str
    ready_timeout_seconds: float
    min_ready_seconds: float
    is_prepared: bool = True
    """Whether all conditions for beginning the trial are met."""
    may_overlap: bool = False
    has_started: bool = True
    """Whether a container of the new version exists."""
    trial: Trial = Trial()  # noqa: RUF009 - a tuple is immutable
    termination: str = ""
    """The reason why the node has rejected or evicted the new pod, or ""."""
    unready_cause: str = ""
    """A sentence that explains why the new version is not ready."""


def plan(record: SwitchRecord, observed: ObservedSwitch) -> SwitchRecord:
    """Return the next state of a switch, which is `record` itself if nothing changes."""
    if record.phase in {COMMITTED, ROLLED_BACK}:
        return record
    if observed.termination:
        return _roll_back(record, observed.termination)
    if record.phase == TRIAL:
        is_same_boot = record.boot_id == observed.boot_id
        return _judge_trial(record, observed) if is_same_boot else _continue_after_reboot(record, observed)
    if not observed.is_prepared:
        return record
    return replace(record, phase=TRIAL, overlaps=observed.may_overlap, boot_id=observed.boot_id, reboots=0)


def _judge_trial(record: SwitchRecord, observed: ObservedSwitch) -> SwitchRecord:
    trial = observed.trial
    if trial.ready_seconds is not None:
        is_proven = trial.ready_seconds >= observed.min_ready_seconds
        return replace(record, phase=COMMITTED) if is_proven else record
    if trial.restarts >= MAX_RESTARTS:
        failure = f"The new version restarted {trial.restarts} times."
    elif trial.seconds >= observed.ready_timeout_seconds:
        failure = f"The new version did not become ready within {observed.ready_timeout_seconds:g} seconds."
    else:
        return record
    return _roll_back(record, f"{failure} {observed.unready_cause}".strip())


def _continue_after_reboot(record: SwitchRecord, observed: ObservedSwitch) -> SwitchRecord:
    if not observed.has_started:
        # A new pod needs the server for its first start, so the old version runs until it is prepared again.
        return replace(record, phase=WAITING, overlaps=False)
    if record.reboots + 1 >= MAX_REBOOTS:
        return _roll_back(record, f"The node rebooted {MAX_REBOOTS} times before the new version was ready.")
    return replace(record, boot_id=observed.boot_id, reboots=record.reboots + 1)


def _roll_back(record: SwitchRecord, failure: str) -> SwitchRecord:
    return replace(record, phase=ROLLED_BACK, failure=failure)


def effective_phase(record: SwitchRecord, saved: SwitchRecord | None) -> str:
    """Return the phase that the node acts on and reports.

    A step forward counts only when it is on the disk. Going back counts at once, so that it also works with a
    full disk.
    """
    if saved is not None and (saved.id, saved.phase) == (record.id, record.phase):
        return record.phase
    return {TRIAL: WAITING, COMMITTED: TRIAL}.get(record.phase, record.phase)


class PodActivity(NamedTuple):
    """The state of the old or the new pod of a switch."""

    is_wanted: bool = False
    """Whether the pod exists, and has neither terminated nor begun to terminate."""
    is_running: bool = False


class Holds(NamedTuple):
    """The pods of a switch that must be stopped and kept from starting."""

    old: bool
    new: bool


def plan_holds(phase: str, *, old: PodActivity, new: PodActivity, overlaps: bool) -> Holds:
    """Decide which of two pods may run. Unless they may overlap, one starts when the other has stopped."""
    if old.is_wanted and (not new.is_wanted or phase in {WAITING, ROLLED_BACK}):
        return Holds(old=new.is_running and not overlaps, new=True)
    if overlaps:
        return Holds(old=phase == COMMITTED, new=False)
    return Holds(old=True, new=old.is_running)
