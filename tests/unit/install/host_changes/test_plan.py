"""Tests which changes a machine applies, retries and undoes."""

import time

import pytest
from msgspec.structs import replace

from edgekube.api.edge.host_changes import Change, Request
from edgekube.api.edge.pod_rollouts import MaintenanceWindow
from edgekube.host.service.upgrade_status import UpgradeStatus
from edgekube.install.host_changes.plan import (
    Apply,
    Entry,
    Fail,
    Host,
    Journal,
    Postpone,
    Reboot,
    Undo,
    plan,
    plan_updates,
    with_result,
    with_start,
)

PACKAGE = Change(id="package", kind="package", name="2")
SETTING = Change(id="setting", kind="settings", settings={"server": ("old",), "verbose": ()})
UPDATES = Change(id="updates", kind="updates")


def request(*changes):
    return Request(series="first", changes=changes)


def journal(**states):
    entries = {key: Entry(state=state, pod="pod", is_reversible=True) for key, state in states.items()}
    return Journal(series="first", entries=entries)


def status(change_id, state, *, reason="Why."):
    return UpgradeStatus(change_id=change_id, state=state, old_version="1", new_version="2", reason=reason)


def steps(known, wanted):
    """Return the steps of a machine on which every change succeeds."""
    found = []
    while step := plan(known, wanted, pod="next"):
        found.append(step)
        known = known.with_entry(step.change.id, Entry(state="applied"))
    return found


def test_machine_catches_up_without_what_later_changes_have_replaced():
    wanted = request(
        PACKAGE,
        SETTING,
        Change(id="old-key", kind="network", name="wifi"),
        Change(id="cable", kind="network", name="cable"),
        Change(id="new-key", kind="network", name="wifi"),
        Change(id="newer", kind="package", name="3"),
        Change(id="moved", kind="settings", settings={"server": ("new",)}),
    )
    found = steps(journal(), wanted)
    assert [each.change.id for each in found] == ["newer", "setting", "cable", "new-key", "moved"]
    assert found[1].change.settings == {"verbose": ()}
    assert [each.change.id for each in found if each.is_new] == ["moved"]


@pytest.mark.parametrize("state", ["started", "applied"], ids=["in the trial", "at a later boot"])
def test_failed_change_is_retried_only_by_another_pod(state):
    wanted = request(PACKAGE)
    known = with_result(journal(package=state), wanted, status=status("package", "rolled-back"))
    assert plan(known, wanted, pod="pod") == Fail("Why.")
    assert plan(known, wanted, pod="next") == Apply(PACKAGE, is_new=True)
    assert plan(known, request(), pod="previous") is None


@pytest.mark.parametrize("change_id", ["package", "other"])
def test_only_the_success_of_the_same_change_counts(change_id):
    known = with_result(journal(package="started"), request(PACKAGE), status=status(change_id, "succeeded"))
    assert (plan(known, request(PACKAGE), pod="pod") is None) is (change_id == "package")


@pytest.mark.parametrize("has_status", [True, False], ids=["in the trial", "before the trial"])
@pytest.mark.parametrize("is_undo", [False, True])
def test_power_cut_fails_a_step_only_the_second_time(is_undo, has_status):
    known, wanted = (journal(package="applied"), request()) if is_undo else (journal(), request(PACKAGE))
    cut = status("undo-package" if is_undo else "package", "rolled-back", reason="The machine lost power.")
    step = plan(known, wanted, pod="next")
    for _ in range(2):
        assert plan(known, wanted, pod="next") == step
        known = with_start(known, step, pod="next")
        known = with_result(known, wanted, status=cut if has_status else None)
        assert with_result(known, wanted, status=cut if has_status else None) == known
    assert isinstance(plan(known, wanted, pod="next"), Fail)


def after_step(known, step, *, pod, is_cut):
    """Return the journal after a step for `UPDATES` or `PACKAGE` that succeeds unless the power is cut."""
    run_id = f"undo-{step.change_id}" if isinstance(step, Undo) else step.change.id
    result = None if is_cut else status(run_id, "succeeded")
    return with_result(with_start(known, step, pod=pod, boot_id="first"), request(), status=result)


@pytest.mark.parametrize("is_undo", [False, True])
def test_new_pod_gets_another_retry_only_after_a_failure(is_undo):
    """The server replaces a pod that was postponed or evicted. The change may reset the board each time."""
    known, wanted = (journal(package="applied"), request()) if is_undo else (journal(), request(PACKAGE))
    step = plan(known, wanted, pod="first")
    has_failed = []
    for pod in ("first", "second", "third", "fourth"):
        known = after_step(known, step, pod=pod, is_cut=True)
        has_failed.append(isinstance(plan(known, wanted, pod=pod), Fail))
    assert has_failed == [False, True, False, True]


def test_postponed_reboot_shares_its_retry_with_the_installation():
    known = after_step(journal(), Apply(UPDATES, is_new=True), pod="first", is_cut=True)
    known = after_step(known, Apply(UPDATES, is_new=True), pod="first", is_cut=False)
    known = after_step(known, Reboot(UPDATES, is_needed=True), pod="second", is_cut=True)
    assert isinstance(plan(known, replace(request(UPDATES), may_reboot=True), pod="second"), Fail)


def test_next_attempt_after_failed_updates_has_its_own_retry():
    known, step = journal(), Apply(UPDATES, is_new=True)
    for pod in ("first", "first", "second"):
        known = after_step(known, step, pod=pod, is_cut=True)
    assert plan(known, replace(request(UPDATES), may_reboot=True), pod="second") == step


def test_undo_has_its_own_retry():
    known = after_step(journal(), Apply(PACKAGE, is_new=True), pod="first", is_cut=True)
    known = after_step(known, Apply(PACKAGE, is_new=True), pod="first", is_cut=False)
    known = after_step(known, Undo("package"), pod="second", is_cut=True)
    assert plan(known, request(), pod="second") == Undo("package")


def test_earlier_changes_are_checked_again_after_a_rollback_at_boot():
    wanted = request(PACKAGE, SETTING)
    known = journal(package="applied", setting="applied")
    known = with_result(known, wanted, status=status("setting", "rolled-back"))
    assert plan(known, wanted, pod="pod") == Fail("Why.")
    assert [each.change for each in steps(known, wanted)] == [PACKAGE, SETTING]


def test_withdrawn_change_is_undone_before_the_next_one():
    wanted = request(SETTING)
    assert plan(journal(package="applied"), wanted, pod="next") == Undo("package")
    known = with_result(journal(package="undoing"), wanted, status=status("undo-package", "succeeded"))
    assert plan(known, wanted, pod="next") == Apply(SETTING, is_new=True)


def test_withdrawn_package_is_not_hidden_by_a_setting_with_which_the_machine_caught_up():
    known = journal(package="applied", setting="applied")
    assert plan(known, request(SETTING), pod="next") == Undo("package")


def test_change_with_which_a_machine_caught_up_is_undone_too():
    wanted = request(SETTING, PACKAGE)
    known = with_result(Journal(), wanted, status=None)
    known = with_start(known, plan(known, wanted, pod="pod"), pod="pod")
    known = with_result(known, wanted, status=status("setting", "succeeded"))
    assert plan(known, request(), pod="next") == Undo("setting")


def test_failed_undo_is_reported_but_does_not_prevent_a_repair():
    known = with_result(journal(package="undoing"), request(), status=status("undo-package", "rolled-back"))
    assert plan(known, request(), pod="pod") == Fail("A withdrawn change could not be undone. Why.")
    assert plan(known, request(SETTING), pod="pod") == Apply(SETTING, is_new=True)


def test_new_carrier_undoes_nothing():
    wanted = Request(series="second")
    assert plan(with_result(journal(package="applied"), wanted, status=None), wanted, pod="next") is None


def test_only_a_pod_on_trial_installs_security_updates_even_if_they_are_older_than_the_node():
    wanted = request(UPDATES, PACKAGE)
    known = with_result(Journal(), wanted, status=None)
    assert steps(known, wanted) == [Apply(PACKAGE, is_new=False)]
    assert [each.change for each in steps(known, replace(wanted, may_reboot=True))] == [UPDATES, PACKAGE]


@pytest.mark.parametrize(
    ("boot_id", "needs_reboot", "hours", "expected"),
    [
        ("first", True, (3, 3), Reboot(UPDATES, is_needed=True)),
        ("first", True, (3, 4), Postpone("The reboot waits for the maintenance window 02:00-04:00.")),
        ("first", False, (4, 4), Reboot(UPDATES, is_needed=False)),
        ("second", False, (3, 3), Apply(UPDATES, is_new=True)),
    ],
)
def test_installed_updates_reboot_only_in_the_window(boot_id, needs_reboot, hours, expected):
    wanted = replace(request(UPDATES), may_reboot=True, window=MaintenanceWindow(hours="02:00-04:00"))
    known = with_start(journal(), Apply(UPDATES, is_new=True), pod="pod", boot_id="first")
    known = with_result(known, wanted, status=status("updates", "succeeded"))
    host = Host(boot_id, needs_reboot, tuple(time.gmtime(3600 * each) for each in hours))
    assert plan_updates(known, plan(known, wanted, pod="pod"), request=wanted, host=host) == expected


def test_setting_that_a_withdrawn_change_had_replaced_is_applied():
    known = journal().with_entry("setting", Entry(state="applied", keys=("verbose",)))
    moved = Change(id="moved", kind="settings", settings={"server": ("new",)})
    assert plan(known, request(SETTING, moved), pod="next").change == moved
    assert plan(known, request(SETTING), pod="next").change == SETTING


def test_new_package_comes_last_so_that_it_can_be_undone():
    assert [each.change for each in steps(journal(), request(SETTING, PACKAGE))] == [SETTING, PACKAGE]


def test_failed_setting_does_not_keep_security_updates_from_a_machine():
    wanted = Request(series="first", changes=(SETTING, PACKAGE, UPDATES), may_reboot=True)
    assert plan(journal(setting="failed"), wanted, pod="pod") == Apply(UPDATES, is_new=True)
    assert isinstance(plan(journal(setting="failed", updates="applied"), wanted, pod="pod"), Fail)
