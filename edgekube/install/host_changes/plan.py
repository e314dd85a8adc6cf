"""Decides the next step that brings a machine to the state that the cluster requests.

The functions in this module do no I/O.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.host_changes import NETWORK, PACKAGE, SETTINGS, UPDATES, Change, Request
from edgekube.host.service.upgrade_status import SUCCEEDED, UpgradeStatus

REBOOT_MARGIN_SECONDS = 15
"""The time for which the window must stay open after the decision to reboot."""


class Replaced(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of a machine before a change. `upgrade.sh` keeps the package itself, and network profiles."""

    version: str = ""
    settings: Mapping[str, Any] = {}
    """The earlier value of each changed setting, or None if it was not set."""


class Entry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of one change on this machine."""

    state: Literal["started", "applied", "failed", "undoing", "stuck"]
    """A change is stuck if it is applied, and the attempt to undo it has failed."""
    pod: str = ""
    """The UID of the pod that made the last attempt. Only another pod tries again."""
    was_interrupted: bool = False
    """Whether another power cut fails the attempt, because the change itself may reset the board.

    An attempt lasts until it fails or is complete, even if its pod is postponed or evicted.
    """
    reason: str = ""
    replaced: Replaced = Replaced()
    is_reversible: bool = False
    """Whether the change must be undone if a request no longer contains it."""
    keys: tuple[str, ...] = ()
    """The settings of the attempt. A machine that catches up leaves out those that later changes replace."""
    unfinished_boot: str = ""
    """The ID of the boot in which security updates were installed, while they may still need a reboot."""


class Journal(msgspec.Struct, frozen=True, kw_only=True):
    """The changes that this machine has attempted, by ID and oldest first."""

    series: str = ""
    entries: Mapping[str, Entry] = {}
    inherited: tuple[str, ...] = ()
    """The changes that are older than the machine's first pod, for example because it joined later."""
    earlier_keys: tuple[str, ...] = ()
    """The settings that earlier carriers have changed. The Ansible role must still leave them alone."""

    def with_entry(self, change_id: str, entry: Entry | None) -> "Journal":
        """Return the journal with a new last entry for a change, or without the change."""
        others = {key: each for key, each in self.entries.items() if key != change_id}
        return replace(self, entries=others | ({change_id: entry} if entry else {}))


class Apply(NamedTuple):
    """Start a change. It is new if the machine gets it in its own rollout, and does not only catch up."""

    change: Change
    is_new: bool


class Undo(NamedTuple):
    """Go back from a change that was withdrawn."""

    change_id: str
    replaced: Replaced = Replaced()


class Fail(NamedTuple):
    """Report that the machine cannot reach the requested state."""

    reason: str


class Reboot(NamedTuple):
    """Finish installed security updates. If they need no reboot, that only changes the journal."""

    change: Change
    is_needed: bool


class Postpone(NamedTuple):
    """End the trial without a verdict, so that the server repeats it in the next maintenance window."""

    reason: str


class Host(NamedTuple):
    """The facts that decide about a reboot. `times` are the local times now and after the margin."""

    boot_id: str
    needs_reboot: bool
    times: tuple[time.struct_time, ...]


def run_id(change_id: str, entry: Entry) -> str:
    """Return the ID that `upgrade.sh` records for an entry."""
    return f"undo-{change_id}" if entry.state == "undoing" else change_id


def with_start(journal: Journal, step: Apply | Reboot | Undo, *, pod: str, boot_id: str = "") -> Journal:
    """Return the journal that is saved before the pod with the UID `pod` takes a step."""
    if isinstance(step, Undo):
        entry = replace(journal.entries[step.change_id], state="undoing", pod=pod)
        return journal.with_entry(step.change_id, entry)
    earlier = journal.entries.get(step.change.id)
    entry = Entry(
        state="started",
        pod=pod,
        was_interrupted=earlier is not None and earlier.was_interrupted,
        is_reversible=step.change.kind != UPDATES,
        unfinished_boot=boot_id if isinstance(step, Apply) and step.change.kind == UPDATES else "",
        keys=tuple(step.change.settings),
    )
    return journal.with_entry(step.change.id, entry)


def with_result(journal: Journal, request: Request, *, status: UpgradeStatus | None) -> Journal:
    """Return the journal with the result of the machine's last change, which must have ended."""
    if journal.series != request.series:
        keys = {key for each in journal.entries.values() if each.state != "failed" for key in each.keys}
        return Journal(
            series=request.series,
            inherited=tuple(each.id for each in request.changes),
            earlier_keys=tuple(sorted(keys.union(journal.earlier_keys))),
        )
    for change_id, entry in journal.entries.items():
        if status is not None and status.change_id == run_id(change_id, entry):
            failure = "" if status.state == SUCCEEDED else status.reason or status.describe()
            record = _with_interruption if status.was_interrupted else with_outcome
            journal = record(journal, change_id, failure=failure)
            if failure and entry.state == "applied":
                return _without_restorable(journal, request)
        elif entry.state in {"started", "undoing"}:
            journal = _with_interruption(
                journal, change_id, failure="The machine has no record of the result."
            )
    return journal


def _with_interruption(journal: Journal, change_id: str, *, failure: str) -> Journal:
    """Record a failure that is no evidence against a change, so that the machine tries once more."""
    before = journal.entries[change_id]
    journal = with_outcome(journal, change_id, failure=failure)
    if before.state not in {"started", "undoing"} or before.was_interrupted:
        return journal
    entry = replace(journal.entries[change_id], pod="", was_interrupted=True)
    return journal.with_entry(change_id, entry)


def _without_restorable(journal: Journal, request: Request) -> Journal:
    """Make the next pod check the version and the settings, because a boot can roll back several changes."""
    restorable = {each.id for each in request.changes if each.kind in {PACKAGE, SETTINGS}}
    kept = {
        key: each for key, each in journal.entries.items() if key not in restorable or each.state == "failed"
    }
    return replace(journal, entries=kept)


def with_outcome(journal: Journal, change_id: str, *, failure: str) -> Journal:
    """Return the journal after an attempt to apply or undo a change. `failure` is "" after a success."""
    entry = journal.entries[change_id]
    if failure or not entry.unfinished_boot:
        entry = replace(entry, was_interrupted=False)
    if entry.state == "undoing":
        stuck = replace(entry, state="stuck", reason=f"A withdrawn change could not be undone. {failure}")
        return journal.with_entry(change_id, stuck if failure else None)
    if failure and entry.state != "failed":
        return journal.with_entry(change_id, replace(entry, state="failed", reason=failure))
    if entry.state == "started":
        return journal.with_entry(change_id, replace(entry, state="applied"))
    return journal


def plan(journal: Journal, request: Request, *, pod: str) -> Apply | Undo | Fail | None:
    """Return the next step for the pod with the UID `pod`, or None if the machine has the requested state."""
    present = {key: each for key, each in journal.entries.items() if each.state in {"applied", "stuck"}}
    missing = [
        each
        for each in _effective(request.changes, present)
        if not _is_complete(present.get(each.id), each) and (each.kind != UPDATES or request.may_reboot)
    ]
    reversal = _reversal(present, request, pod=pod)
    # A later change may be the owner's repair, so a failed undo does not hold it up.
    if isinstance(reversal, Undo) or not missing:
        return reversal
    failures = {
        change.id: entry.reason
        for change in missing
        if (entry := journal.entries.get(change.id)) and entry.pod == pod and entry.state != "applied"
    }
    if failures:
        # Only security updates are independent of the earlier changes.
        missing = [each for each in missing if each.kind == UPDATES and each.id not in failures]
        if not missing:
            return Fail(next(iter(failures.values())))
    change = missing[0]
    return Apply(change, is_new=change.id == request.changes[-1].id and change.id not in journal.inherited)


def plan_updates(journal: Journal, step: Apply, *, request: Request, host: Host) -> Apply | Reboot | Postpone:
    """Return the next part of a step that installs security updates. No other function decides to reboot.

    After an unplanned boot, the installation is repeated, so that the booted system passes the gate. A reboot
    therefore always follows a connection to the server in the same boot, which has corrected the clock.
    """
    entry = journal.entries.get(step.change.id)
    is_installed = entry is not None and entry.state == "applied" and entry.unfinished_boot == host.boot_id
    if is_installed and not host.needs_reboot:
        return Reboot(step.change, is_needed=False)
    if request.window and not all(map(request.window.is_open, host.times)):
        subject = "The reboot" if is_installed else "The installation of security updates"
        return Postpone(f"{subject} waits for the maintenance window {request.window.hours}.")
    return Reboot(step.change, is_needed=True) if is_installed else step


def _is_complete(entry: Entry | None, change: Change) -> bool:
    """Return whether an applied entry covers a change, which grows if a later one is withdrawn."""
    if entry is None or entry.unfinished_boot:
        return False
    return not entry.keys or change.settings.keys() <= set(entry.keys)


def _reversal(present: Mapping[str, Entry], request: Request, *, pod: str) -> Undo | Fail | None:
    """Return the step for the newest withdrawn change. A stuck one counts until another is applied."""
    requested = {each.id for each in request.changes}
    for age, (change_id, entry) in enumerate(reversed(list(present.items()))):
        if change_id in requested or not entry.is_reversible:
            continue
        if entry.state == "applied":
            return Undo(change_id, entry.replaced)
        if age == 0:
            return Fail(entry.reason) if entry.pod == pod else Undo(change_id, entry.replaced)
    return None


def _effective(changes: Sequence[Change], present: Mapping[str, Entry]) -> list[Change]:
    """Return the changes to apply, oldest first.

    If the machine has missed a version, the package comes first, because a setting may need that version.
    Older security updates stay ahead of it, because postponing them would undo the package.
    """
    replaced = [each.id for each in changes if each.kind == PACKAGE][:-1]
    if not replaced or replaced[-1] in present:
        return list(_without_replaced(changes))
    return sorted(_without_replaced(changes), key=lambda each: each.kind not in {PACKAGE, UPDATES})


def _without_replaced(changes: Sequence[Change]) -> Iterator[Change]:
    """Leave out what later changes replace. An old server address or Wi-Fi key would fail its trial."""
    for index, change in enumerate(changes):
        later = [each for each in changes[index + 1 :] if each.kind == change.kind]
        if change.kind == SETTINGS:
            replaced = {key for each in later for key in each.settings}
            if kept := {key: value for key, value in change.settings.items() if key not in replaced}:
                yield replace(change, settings=kept)
        elif not any(change.kind != NETWORK or each.name == change.name for each in later):
            yield change
