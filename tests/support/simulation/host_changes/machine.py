"""Models `upgrade.sh`: a change on trial, its rollback, the check at the next boot, and the undo."""

import asyncio
import math
from dataclasses import dataclass, replace
from enum import StrEnum

from edgekube.api.edge.host_changes import PACKAGE, SETTINGS, UPDATES
from edgekube.host.service.upgrade_status import FAILED, REBOOTING, ROLLED_BACK, SUCCEEDED, UpgradeStatus
from edgekube.install.steps import ProvisionError
from edgekube.lib.problems import Problem
from tests.support.simulation.determinism import now
from tests.support.simulation.nodes import Node

STATES = ("preparing", "installing", "checking", "rolling-back", REBOOTING, SUCCEEDED)
STATE_SECONDS = 12
"""The shortest duration of a state. It exceeds the delay of an injected power cut."""
GATE_SECONDS = 60
REBOOT_SECONDS = 60


class Flaw(StrEnum):
    NONE = "good"
    REFUSED = "is refused"
    FAILS_GATE = "fails the gate"
    DISCONNECTS = "disconnects"
    FAILS_AT_BOOT = "fails at boot"


@dataclass(kw_only=True)
class Trial:
    """One run of `upgrade.sh`. `before` and `after` have the form of `Machine.installed`."""

    change_id: str
    is_undo: bool
    before: dict
    after: dict
    started_at: float
    succeeded_at: float = math.inf
    has_failed: bool = False
    was_interrupted: bool = False
    has_harmed: bool = False
    """Whether the change's own flaw has taken effect."""


def _part(installed, kind):
    """Return the entries of `Machine.installed` that changes of one kind provide."""
    return {key: value for key, value in installed.items() if (key == PACKAGE) == (kind == PACKAGE)}


class Machine(Node):
    """A node whose software can change.

    Attributes:
        installed: The ID of the change that has provided the package, and each setting.
        patched_at: When the last successful installation of security updates began.
        flaws: The flaw that each change has on this machine, by ID.
        boots: The times of all boots after the first.
        reboots: The times of the planned reboots.
        failed_updates: The status of the last security updates, if they have failed.
    """

    def __init__(self, *arguments, start_task, **options):
        super().__init__(*arguments, **options)
        self.installed = {}
        self.patched_at = -math.inf
        self.flaws = {}
        self.trials = []
        self.boots = []
        self.reboots = []
        self.needs_reboot = False
        self.failed_updates = None
        self.status = None
        self._unpacked = set()
        self._start_task = start_task
        self._unit = None
        self._undoable = {}
        self._unbooted = []
        self._booted_with = set()

    @property
    def state(self):
        return self.status.state if self.status else ""

    @property
    def is_changing(self):
        return bool(self.status) and not self.status.has_ended

    def start_change(self, change, values, *, run_id):
        if self.flaws[change.id] is Flaw.REFUSED:
            self._add_trial(change.id, self.installed, has_failed=True)
            raise ProvisionError("The machine refused the change: its signature is wrong")
        self._add_trial(change.id, self.installed | values)
        self._launch(run_id, change.kind)

    def start_reboot(self, change_id, *, run_id):
        self._add_trial(change_id, self.installed)
        self._launch(run_id, UPDATES, attempt=self._attempt_reboot)

    def start_undo(self, change_id, *, run_id):
        by_id = {status.change_id: (trial, status) for trial, status in self._undoable.values()}
        trial, status = by_id.get(change_id, (None, None))
        if trial is None or _part(trial.after, status.kind) != _part(self.installed, status.kind):
            self._record(f"{self.name}: refuses to undo {change_id}")
            raise ProvisionError(f"{change_id} is not the last successful change of its kind")
        kept = _part(self.installed, SETTINGS if status.kind == PACKAGE else PACKAGE)
        self._add_trial(change_id, kept | _part(trial.before, status.kind), is_undo=True)
        self._launch(run_id, status.kind)

    def start(self):
        super().start()
        self._report()

    async def power_off(self):
        if self._unit:
            self._unit.cancel()
        await super().power_off()

    def power_on(self):
        self.boots.append(now())
        self.needs_reboot = False
        is_resumed = self.state in {REBOOTING, "checking"} and self.status.kind == UPDATES
        if self.is_changing and not is_resumed:
            reason = f'The machine lost power or rebooted during the step "{self.state}".'
            self._fail(self.status.reason or reason)
            self.trials[-1].was_interrupted = self.status.was_interrupted
        self._booted_with = set(self.installed.values())
        self._apply_flaws()
        super().power_on()
        self._unit = self._start_task(self._check_boot(is_resumed=is_resumed))

    def _add_trial(self, change_id, after, *, is_undo=False, **facts):
        facts |= {"change_id": change_id, "is_undo": is_undo, "started_at": now()}
        self.trials.append(Trial(before=self.installed, after=after, **facts))

    def _launch(self, run_id, kind, *, attempt=None):
        if self._unit:
            self._unit.cancel()
        self.status = UpgradeStatus(
            state="", change_id=run_id, kind=kind, old_version="old", new_version="new", reason=""
        )
        self._enter("preparing")
        self._unit = self._start_task((attempt or self._attempt)())

    async def _attempt(self):
        await asyncio.sleep(STATE_SECONDS)
        self._enter("installing")
        self.installed = self.trials[-1].after
        await asyncio.sleep(STATE_SECONDS)
        if self.status.kind == UPDATES and self.status.change_id not in self._unpacked:
            self._unpacked.add(self.status.change_id)
            self.needs_reboot = True
        self._start_task(self._restart_agent())
        await self._check()

    async def _attempt_reboot(self):
        self.reboots.append(now())
        self._enter(REBOOTING)
        await asyncio.sleep(STATE_SECONDS)
        while self.faults["agent"]:
            await asyncio.sleep(1)
        self._start_task(self._reboot())

    async def _check(self):
        trial = self.trials[-1]
        self._enter("checking")
        flaw = Flaw.NONE if trial.is_undo else self.flaws[trial.change_id]
        trial.has_harmed = flaw in {Flaw.FAILS_GATE, Flaw.DISCONNECTS}
        healthy_seconds = 0
        for _ in range(GATE_SECONDS):
            await asyncio.sleep(1)
            is_healthy = self.is_reachable and not (trial.has_harmed or self.faults["agent"])
            healthy_seconds = healthy_seconds + 1 if is_healthy else 0
            if healthy_seconds == STATE_SECONDS:
                self._succeed(trial)
                return
        if self.status.kind == UPDATES:
            self._fail("The updates are installed, but the machine did not become healthy.")
        else:
            await self._roll_back("The machine did not become healthy.")

    def _succeed(self, trial):
        self._enter(SUCCEEDED)
        if self.status.kind == UPDATES and self.needs_reboot:
            return  # Only the gate after the reboot proves the updates.
        trial.succeeded_at = now()
        if self.status.kind == UPDATES:
            self.patched_at = trial.started_at
        else:
            self._undoable[self.status.kind] = (trial, self.status)
            self._unbooted = [*self._unbooted[:1], (trial, self.status)]

    async def _roll_back(self, reason):
        self._enter("rolling-back", reason)
        await asyncio.sleep(STATE_SECONDS)
        self._fail(reason)
        self._start_task(self._restart_agent())

    def _fail(self, reason):
        self.trials[-1].has_failed = True
        self.installed = self.trials[-1].before
        self._enter(
            FAILED if self.state == "preparing" or self.status.kind == UPDATES else ROLLED_BACK, reason
        )

    async def _check_boot(self, *, is_resumed):
        """Return to the state before the last change, and then to the last state that has survived a boot."""
        if is_resumed:
            await self._check()
        last = self._unbooted[-1][1] if self._unbooted else None
        while self._unbooted and self._has_failed_to_boot():
            await asyncio.sleep(2 * GATE_SECONDS)
            trial, _ = self._unbooted.pop()
            self.trials.remove(trial)
            self.trials.append(trial)
            self.status = last
            await self._roll_back("The machine did not become healthy after a boot.")
        await asyncio.sleep(STATE_SECONDS)
        self._unbooted = []

    def _has_failed_to_boot(self):
        booted = self._booted_with.intersection(self.installed.values())
        return any(self.flaws[each] is Flaw.FAILS_AT_BOOT for each in booted)

    def _apply_flaws(self):
        self._booted_with.intersection_update(self.installed.values())
        flaws = {self.flaws[each] for each in self.installed.values()}
        is_disconnected = Flaw.DISCONNECTS in flaws or self._has_failed_to_boot()
        if is_disconnected and not self.faults["app"]:
            self.begin_fault("app")
        elif self.faults["app"] and not is_disconnected:
            self.end_fault("app")

    async def _restart_agent(self):
        self._apply_flaws()
        if not (self.faults["agent"] or self.faults["power"]):
            with self.fault("agent"):
                await self.stop()
                await asyncio.sleep(3)
                self.start()

    async def _reboot(self):
        await self.power_off()
        await asyncio.sleep(REBOOT_SECONDS)
        self.power_on()

    def _enter(self, state, reason=""):
        has_begun = self.state != "preparing"
        self.status = replace(self.status, state=state, reason=reason)
        if self.status.kind == UPDATES and self.status.has_ended and has_begun:
            self.failed_updates = self.status if state == FAILED else None
        self._record(f"{self.name}: {self.status.change_id} {state} {reason}".rstrip())
        if not (self.faults["agent"] or self.faults["power"]):
            self._report()

    def _report(self):
        """Report what `upgrade_status.find_rollbacks` would find."""
        statuses = {
            "UpgradeRolledBack": self.status if self.state == ROLLED_BACK else None,
            "SecurityUpdatesFailed": self.failed_updates,
        }
        self.kubelet.set_problems(
            [Problem(reason=reason, message=each.describe()) for reason, each in statuses.items() if each]
        )
