"""The promises for host changes, as checks of what the machines have installed.

The invariants of the apps apply too. `unchanged_app_keeps_running` shows that no change stops a pod.
"""

from tests.support.simulation.determinism import now
from tests.support.simulation.evidence import REACTION_SECONDS, calm_since
from tests.support.simulation.host_changes.fleet import FINAL_PHASES
from tests.support.simulation.invariants import REPORT_SECONDS, When, invariant


def _trials(machine, change_id):
    return [each for each in machine.trials if each.change_id == change_id and not each.is_undo]


def _attempts(fleet, change_id):
    return sum(at >= fleet.submitted_at[change_id] for at in fleet.attempts)


def is_idle(fleet):
    """Return whether neither a change, an outage nor the window explains why a machine waits."""
    is_busy = any(each.is_changing or calm_since(each) > now() for each in fleet.machines)
    return not (is_busy or fleet.is_window_closed)


@invariant(When.HOSTS_READ)
def bad_host_change_harms_one_node(_world, fleet):
    """The default policy tolerates no failure, and a small fleet changes one node at a time."""
    for change_id in fleet.submitted_at:
        harmed = [
            machine.name
            for machine in fleet.machines
            if any(each.has_harmed for each in _trials(machine, change_id))
        ]
        if len(harmed) > _attempts(fleet, change_id):
            yield f"{change_id} has harmed {harmed}."


@invariant(When.HOSTS_READ)
def host_change_waits_for_its_canary(_world, fleet):
    for change_id in fleet.submitted_at:
        reached = {each.name: trials for each in fleet.machines if (trials := _trials(each, change_id))}
        successes = (each.succeeded_at for trials in reached.values() for each in trials)
        has_soaked = any(at + fleet.policy.soak <= now() for at in successes)
        if len(reached) > _attempts(fleet, change_id) and not has_soaked:
            yield f"{change_id} has reached {list(reached)} before any node has soaked it."


@invariant(When.HOSTS_READ)
def failed_host_change_is_not_repeated(_world, fleet):
    """Each attempt may be repeated once after a power cut."""
    for machine in fleet.machines:
        for change_id in fleet.submitted_at:
            failures = sum(each.has_failed for each in _trials(machine, change_id))
            interruptions = sum(each.was_interrupted for each in _trials(machine, change_id))
            attempts = _attempts(fleet, change_id)
            if failures > attempts + min(interruptions, attempts):
                yield f"{change_id} has failed {failures} times on {machine.name}."


@invariant(When.HOSTS_READ)
def withdrawn_host_change_is_undone(world, fleet):
    for machine in fleet.machines:
        surplus = set(fleet.surplus(machine)) if fleet.phase in FINAL_PHASES and is_idle(fleet) else set()
        # An undo is a trial too, so an outage can fail it. The next invariant requires a report of that.
        surplus -= {each.change_id for each in machine.trials if each.is_undo and each.has_failed}
        if world.duration(("withdrawn", machine.name), surplus) > REPORT_SECONDS:
            yield f"{machine.name} still has {sorted(surplus)}."


@invariant(When.HOSTS_READ)
def all_clear_means_that_hosts_are_current(world, fleet):
    # The owner's metered hours postpone a download, but not a rollback.
    is_metered = any(each.last_fault("metered") >= now() for each in fleet.machines)
    is_deferred = is_metered and fleet.phase != "RolledBack"
    is_clear = fleet.phase and is_idle(fleet) and not is_deferred and not world.server.problems()
    is_wrong = is_clear and (fleet.differences() or fleet.phase not in FINAL_PHASES)
    if world.duration(("outdated", len(fleet.attempts)), is_wrong) > REPORT_SECONDS:
        yield f"The phase is {fleet.phase}, without any problem. {' '.join(fleet.differences())}"


@invariant(When.HOSTS_READ)
def node_that_counts_as_updated_has_the_changes(world, fleet):
    states = (
        {each.name: each.state for each in fleet.rollout.status.nodes} if fleet.phase == "Complete" else {}
    )
    for machine in fleet.machines:
        # The server cannot know about a rollback at boot until the node has reconnected.
        is_claimed = states.get(machine.name) == "Updated" and calm_since(machine) < now()
        # A rollback after the end of the rollout only needs to be reported.
        missing = is_claimed and not world.server.problems() and fleet.missing(machine)
        if world.duration(("claimed", machine.name), missing) > REACTION_SECONDS:
            yield f"The rollout is Complete, but {machine.name} lacks {missing}."


@invariant(When.HOSTS_READ)
def complete_host_change_has_succeeded(_world, fleet):
    for change in fleet.stable.changes if fleet.phase else ():
        untested = [
            machine.name
            for machine in fleet.machines
            if not any(each.succeeded_at <= now() for each in _trials(machine, change.id))
        ]
        required = {each.name for each in fleet.machines if calm_since(each) < fleet.submitted_at[change.id]}
        if len(untested) == len(fleet.machines) or required.intersection(untested, change.nodes or untested):
            yield f"{change.id} is stable, but has never succeeded on {untested}."


@invariant(When.HOSTS_READ)
def host_rollback_has_a_cause(_world, fleet):
    """A single power cut is no cause."""
    failures = [each for machine in fleet.machines for each in machine.trials if each.has_failed]
    has_failed = len(failures) > 1 or any(not each.was_interrupted for each in failures)
    if fleet.phase == "RolledBack" and not has_failed and fleet.aborted_at < 0 and not _keeps_booting(fleet):
        yield fleet.rollout.status.message


def _keeps_booting(fleet):
    """Return whether the rollout blames the boots of a machine that has lost power more than once."""
    return any(
        f"Node {each.name} failed: The node rebooted" in fleet.rollout.status.message
        and len(each.boots) - len(each.reboots) > 1
        for each in fleet.machines
    )


@invariant(When.HOSTS_READ)
def reboot_respects_the_window(_world, fleet):
    start, end = fleet.policy.closed_seconds
    for machine in fleet.machines:
        if machine.last_fault("clock") < 0 and any(start <= at < end for at in machine.reboots):
            yield f"{machine.name} has rebooted outside the maintenance window."


@invariant(When.HOSTS_READ)
def good_host_change_raises_no_problem(world, fleet):
    """A planned reboot is no problem of the node or the rollout. But the app on that node is really down."""
    is_rebooting = any(each.last_fault("power") > now() - REACTION_SECONDS for each in fleet.machines)
    for each in world.server.problems() if now() < fleet.disturbed_at else ():
        if is_rebooting and each.reason == "NodeNotReady" and each.subject.name in world.apps:
            continue
        yield f"Nothing has gone wrong, but the list has {each.reason}: {each.message}"
