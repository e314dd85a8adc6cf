"""Checks that the machines recover after the last fault, and that the owner can repair the rest."""

from edgekube.api.edge.host_changes import PACKAGE, SETTINGS, UPDATES
from tests.support.simulation.host_changes.fleet import FINAL_PHASES
from tests.support.simulation.host_changes.invariants import is_idle
from tests.support.simulation.host_changes.machine import Flaw
from tests.support.simulation.host_changes.steps import SETTING_KEYS
from tests.support.simulation.invariants import REPORT_SECONDS
from tests.support.simulation.scenario import NotApplicable


async def find_failure(world, eventually):
    """Return a sentence if the machines do not reach a good state, or else ""."""
    fleet = world.fleet

    def is_current():
        is_busy = any(each.is_changing or not each.is_reachable for each in fleet.machines)
        return fleet.phase in FINAL_PHASES and not (is_busy or fleet.differences())

    def needs_owner():
        has_failed = any(each.has_failed for machine in fleet.machines for each in machine.trials)
        is_reported = has_failed and is_idle(fleet) and world.server.problems()
        return world.duration("host needs owner", is_reported) > REPORT_SECONDS

    if not await eventually(lambda: is_current() or needs_owner(), hold=20):
        return f"The phase is {fleet.phase} after the last fault. {' '.join(fleet.differences())}"
    if is_current() and not world.server.problems():
        return ""
    world.record("OWNER removes the causes of the failures")
    kinds = {
        PACKAGE if each.startswith(PACKAGE) else SETTINGS
        for machine in fleet.machines
        for each in fleet.surplus(machine)
    }
    for machine in fleet.machines:
        machine.flaws.update(dict.fromkeys(machine.flaws, Flaw.NONE))
    kinds = kinds or {SETTINGS}
    if any(machine.failed_updates for machine in fleet.machines):
        kinds.add(UPDATES)
    for index, kind in enumerate(sorted(kinds)):
        # The previous repair may wait for the maintenance window, so it gets as much time as the last one.
        if index and not await eventually(lambda: fleet.phase in FINAL_PHASES, hold=4):
            return f"The phase is {fleet.phase} after a good change. {fleet.rollout.status.message}"
        try:
            await fleet.submit(kind, keys=SETTING_KEYS)
        except NotApplicable:
            return f"The command refuses the owner's repair. {fleet.rollout.status.message}"
    if not await eventually(lambda: fleet.phase == "Complete" and is_current(), hold=4):
        return f"The phase is {fleet.phase} after a good change. {' '.join(fleet.differences())}"
    return ""
