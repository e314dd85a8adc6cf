"""Decides how a switch from a pod's old version to its new version proceeds.

A switch is `Waiting` until the new version has everything that it needs. In the `Trial`, the new version runs
instead of the old one. The switch is `Committed` if the new version stays ready, and `RolledBack` if it does
not.

The node must also reach the server before and after the trial. If it loses the connection, it returns to
`Waiting` and tries again later, because the cause may be an ordinary outage. The switch fails only if going
back has repeatedly restored the connection.

The functions in this module do no I/O.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.pod_rollouts import COMMITTED, ROLLED_BACK, TRIAL, WAITING

MAX_RESTARTS = 3
"""The number of restarts of one container after which a trial fails before its timeout."""
MAX_REBOOTS = 3
"""The number of reboots after which a trial fails, because the new version may be what crashes the node."""
DISCONNECTED_SECONDS = 20.0
"""The time for which all checks of the connection must fail before the node goes back."""
RESTORE_SECONDS = 120.0
"""If the connection returns within this time after the new version stops, going back has restored it."""
MAX_RESTORATIONS = 2
"""The number of restored connections after which a switch fails. A single one may be a coincidence."""
FIRST_RETRY_SECONDS = 30.0
MAX_RETRY_SECONDS = 3600.0
RECENT_SECONDS = 15.0
"""The greatest age of the server's last response at which a trial may begin."""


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
    disconnections: int = 0
    """The number of trials that the node has ended because it could not reach the server."""
    restorations: int = 0
    """The number of those trials after which the connection returned soon."""
    awaits_connection: bool = False
    """Whether the server has not responded since the last of those trials."""
    previous_images: dict[str, str] = {}
    """For a switch within one pod, the images to go back to, by container name."""
    previous_image_ids: dict[str, str] = {}
    """Their IDs, by reference. The new version may use the same reference for another image."""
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


class Connection(NamedTuple):
    """The results of the node's requests to the server, in seconds. The defaults mean that none are known."""

    response_age: float = math.inf
    """The time since the node sent the last request to which the server responded."""
    up_seconds: float | None = None
    """The time for which all requests have succeeded, or None unless the last one has."""
    down_seconds: float = 0.0
    """The time for which all requests have failed."""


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
    connection: Connection | None = None
    """None if the switch does not depend on the connection."""
    stopped_seconds: float = math.inf
    """The time since the new version last ran. It is infinite if that was before the agent started."""
    termination: str = ""
    """The reason why the node has rejected or evicted the new pod, or has failed its host change, or ""."""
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
    connection = observed.connection
    if record.awaits_connection and connection is not None and connection.up_seconds is not None:
        return _judge_reconnection(record, observed)
    if not observed.is_prepared or connection_obstacle(record, connection):
        return record
    return replace(record, phase=TRIAL, overlaps=observed.may_overlap, boot_id=observed.boot_id, reboots=0)


def connection_obstacle(record: SwitchRecord, connection: Connection | None) -> str:
    """Return a sentence that explains why the connection allows no trial yet, or "" if it does."""
    if connection is None:
        return ""
    up_seconds = connection.up_seconds if connection.response_age <= RECENT_SECONDS else None
    if not record.disconnections:
        return (
            "The node waits for a response over a new connection to the server." if up_seconds is None else ""
        )
    # The delay grows, so that the owner can abort a version whose damage only a reboot repairs.
    delay = min(FIRST_RETRY_SECONDS * 4 ** min(record.disconnections - 1, 8), MAX_RETRY_SECONDS)
    if up_seconds is not None and up_seconds >= delay:
        return ""
    return (
        "The node lost its connection during the trial and has gone back. "
        f"It tries again when the connection has worked for {delay:g} seconds."
    )


def _judge_reconnection(record: SwitchRecord, observed: ObservedSwitch) -> SwitchRecord:
    restorations = record.restorations + (observed.stopped_seconds <= RESTORE_SECONDS)
    record = replace(record, restorations=restorations, awaits_connection=False)
    if restorations < MAX_RESTORATIONS:
        return record
    failure = (
        f"The new version disconnected the node from the server in {restorations} trials. "
        "The connection returned when the node went back."
    )
    return _roll_back(record, failure)


def _judge_trial(record: SwitchRecord, observed: ObservedSwitch) -> SwitchRecord:
    trial = observed.trial
    connection = observed.connection
    if connection is not None and connection.down_seconds >= DISCONNECTED_SECONDS:
        return replace(
            record, phase=WAITING, disconnections=record.disconnections + 1, awaits_connection=True
        )
    if trial.ready_seconds is not None:
        # Only the time up to the server's last response counts.
        unconfirmed = connection.response_age if connection is not None else 0.0
        is_proven = trial.ready_seconds - unconfirmed >= observed.min_ready_seconds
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
