"""Tests which problems of the local machine `edgekube status` prints, and what `--fix` changes."""

from argparse import Namespace

from edgekube.cli.status import machine
from edgekube.cli.status.report import HEALTHY, UNHEALTHY, StatusReport
from edgekube.install.settings import Settings
from edgekube.lib.problems import Problem, Subject
from tests.support.boards import file_trees
from tests.support.boards.linux import board


def problems(*reasons, **fields):
    return [Problem(reason=reason, message="A cause.", **fields) for reason in reasons]


def test_each_cause_is_listed_once_and_hides_its_effects():
    reported = problems("NotConnected", "SwapOnFlash")
    assert machine.plan_problems(problems("SwapOnFlash"), reported) == reported[::-1]
    assert machine.plan_problems(problems("NotAdmitted"), reported) == problems("SwapOnFlash", "NotAdmitted")
    assert machine.plan_problems([], problems("FailoverBlocked", "NotConnected")) == problems("NotConnected")


def test_gate_of_an_upgrade_fails_only_for_what_a_new_version_can_cause():
    def exit_code(found, *, is_gate):
        report = StatusReport()
        report.add(*machine.plan_problems([], found, is_gate=is_gate))
        return report.exit_code

    warnings = problems("MemoryCgroupMissing", "BrokerUnreachable", "SettingsPending")
    assert exit_code(warnings + problems("NotReady", subject=Subject.node("other")), is_gate=True) == HEALTHY
    for each in problems("DiskFull", "UpgradeRolledBack", "StaticPodInvalid", "DashboardBrokerFailing"):
        assert (exit_code([each], is_gate=False), exit_code([each], is_gate=True)) == (UNHEALTHY, HEALTHY)
    assert exit_code(problems("RuntimeFailing"), is_gate=True) == UNHEALTHY
    assert exit_code(problems("DiskHanging", "NotResponding"), is_gate=True) == UNHEALTHY


def test_fix_names_the_file_and_changes_it_unless_it_is_a_dry_run(tmp_path, monkeypatch):
    file = file_trees.pi_without_memory(tmp_path) / "boot/firmware/cmdline.txt"
    monkeypatch.setattr("edgekube.install.local.installation.ROOT", tmp_path)
    monkeypatch.setattr("edgekube.install.settings.in_effect", lambda: Settings("", {"data-dir": tmp_path}))
    monkeypatch.setattr("edgekube.install.local.preflight.LinuxBoard", lambda: board(tmp_path))
    for dry_run, undo in ((True, False), (False, False), (False, True)):
        report = StatusReport()
        assert machine.fix_machine(report, Namespace(dry_run=dry_run, undo=undo, output="json"))
        assert str(file) in report.rows["To change" if dry_run else "Changed"]
        assert ("cgroup_enable=memory" in file.read_text()) == (not dry_run and not undo)
