"""Tests that `edgekube node try-boot` leaves a working system after any failure or reset."""

import itertools
import shutil
from types import SimpleNamespace

import pytest

from edgekube.cli.main import run
from edgekube.cli.node.try_boot import health_problem
from edgekube.host.board.system_files import SystemFiles
from edgekube.install.firmware import trial as trials
from edgekube.install.firmware import trial_gate
from edgekube.install.steps import RunCommand
from edgekube.lib.errors import EdgekubeError
from tests.support.boards import file_trees, firmware
from tests.support.boards.cards import contents, flash, write_files

OLD_KERNEL = "\0kernel8.img"


class Board:
    """A board that boots through the simulated firmware and only simulates reboots.

    The text in a kernel file determines how that kernel behaves.
    """

    def __init__(self, root, system="pi-os-12"):
        self.root = root
        self.boot = flash(root / "boot/firmware", system)
        self.booted = []
        self.steps = 0

    def call(self, *args):
        return run(["node", "try-boot", "--root", str(self.root), *map(str, args)])

    def stage(self, kernel):
        self.call(write_files(self.root / "new", {"kernel8.img": kernel}))

    def power_on(self, reset_at=None):
        """Boot until no further reboot is requested, and return the text of the running kernel.

        The board is reset once, before step number `reset_at`, or never if that is None. All writes are kept.
        The suite `emulated_board` tests power cuts that lose data.
        """
        tryboot = False
        for _ in range(8):
            loaded = firmware.load(self.boot, tryboot=tryboot)
            tryboot = False
            assert loaded.initramfs.exists()
            self.booted.append(loaded.kernel.read_text())
            if self.booted[-1] == "panics":
                assert "panic=10" in loaded.cmdline.split()
                continue
            write_files(self.root, {"proc/cmdline": loaded.cmdline})
            for step in trial_gate.plan_resume(SystemFiles(self.root), self.boot, health=self.health):
                self.steps += 1
                if self.steps == reset_at:
                    break
                if isinstance(step, RunCommand):
                    tryboot = step.argv[-1].endswith("=0 tryboot")
                    break
                step.apply()
            else:
                return self.booted[-1]
        return pytest.fail(f"the board is in a reboot loop: {self.booted}")

    def health(self, trial):
        return "the agent is dead" if self.booted[-1] == "dead agent" else ""


@pytest.mark.parametrize(
    ("kernel", "ends_on", "code"),
    [("good", "good", 0), ("panics", OLD_KERNEL, 1), ("dead agent", OLD_KERNEL, 1)],
    ids=["good", "panics", "dead"],
)
def test_board_that_tries_a_new_kernel_boots_a_working_kernel_after_a_reset_at_any_step(
    tmp_path, kernel, ends_on, code
):
    staged = Board(tmp_path / "staged")
    staged.stage(kernel)
    assert staged.call("--status") == 3
    for reset_at in itertools.count(1):
        board = Board(shutil.copytree(staged.root, tmp_path / str(reset_at)))
        assert board.power_on(reset_at) == ends_on
        assert kernel in board.booted
        assert board.call("--status") == code
        board.booted.clear()
        board.power_on()
        assert board.booted == [ends_on]
        if board.steps < reset_at:
            break


def test_board_falls_back_to_the_last_good_kernel_across_several_kernel_upgrades(tmp_path):
    board = Board(tmp_path)
    flashed = contents(board.boot)
    for kernel, ends_on in [
        ("one", "one"),
        ("panics", "one"),
        ("two", "two"),
        ("dead agent", "two"),
        (OLD_KERNEL, OLD_KERNEL),
    ]:
        (board.boot / "kernel8.img").write_text(kernel)
        board.call()
        assert board.power_on() == ends_on
    loaded = firmware.load(board.boot)
    assert loaded.has_memory_cgroup and "trial" not in loaded.cmdline
    board.call("--undo")
    assert contents(board.boot) == flashed


@pytest.mark.parametrize("end", ["cancelled", "damaged"])
def test_board_boots_the_old_kernel_if_the_trial_of_a_new_kernel_is_canceled_or_its_file_is_damaged(
    tmp_path, end
):
    board = Board(tmp_path)
    board.stage("good")
    if end == "cancelled":
        board.call("--cancel")
    else:
        (board.boot / "edgekube/trial.json").write_text("{")
    board.power_on()
    assert board.booted == [OLD_KERNEL] and not trials.is_pending(board.boot)


@pytest.mark.parametrize(
    ("system", "files", "message"),
    [
        ("ubuntu-26.04", {"new/vmlinuz": "x"}, "piboot-try"),
        ("pc", {"new/vmlinuz": "x"}, "requires Raspberry Pi firmware"),
        ("pi-os-12", {"new/vmlinuz": "x"}, "none of the files.*kernel8.img"),
        ("pi-os-12", {"new/cmdline.txt": "root=/dev/sda3"}, "--new-root"),
        ("pi-os-12", {"new/kernel8.img": "x", "boot/firmware/tryboot.txt": ""}, "belongs to another program"),
        ("pi-os-12", {"new/kernel8.img": "x", "proc/cmdline": "edgekube.trial=slot-a"}, "running a trial"),
    ],
)
def test_board_try_command_changes_no_boot_files_when_it_fails_validation(tmp_path, system, files, message):
    board = Board(tmp_path, system)
    before = contents(write_files(tmp_path, files))
    with pytest.raises(EdgekubeError, match=message):
        board.call(tmp_path / "new")
    assert contents(tmp_path) == before


def test_trial_boot_of_a_new_root_file_system_installs_the_boot_health_check_there(tmp_path):
    board = Board(
        write_files(tmp_path, {"new/cmdline.txt": "root=/dev/sda3", "mnt/etc/systemd/system.conf": ""})
    )
    board.call(tmp_path / "new", "--new-root", tmp_path / "mnt")
    assert contents(tmp_path / "mnt/etc/systemd/system") == contents(tmp_path / "etc/systemd/system") != {}
    assert [("sda3" in firmware.load(board.boot, tryboot=flag).cmdline) for flag in (False, True)] == [
        False,
        True,
    ]


@pytest.mark.parametrize("has_memory_cgroup", [True, False])
def test_trial_boot_of_a_node_requires_the_memory_cgroup(tmp_path, monkeypatch, has_memory_cgroup):
    monkeypatch.setattr(trial_gate, "await_health", lambda *_, **__: "")
    files = {
        "etc/systemd/system/edgekube-agent.service": "",
        "sys/fs/cgroup/cgroup.controllers": "cpu memory" if has_memory_cgroup else "cpu",
    }
    file_trees.write(tmp_path, files)
    problem = health_problem(
        SystemFiles(tmp_path), SimpleNamespace(timeout_seconds=1, settle_seconds=1, is_offline=False)
    )
    assert problem == ("" if has_memory_cgroup else "the kernel's memory cgroup is off")


@pytest.mark.parametrize("is_offline", [False, True])
def test_trial_boot_requires_the_server_unless_it_is_an_offline_trial(tmp_path, monkeypatch, is_offline):
    monkeypatch.setattr(trial_gate, "await_health", lambda checks, **_: " ".join(checks[0]))
    trial = SimpleNamespace(timeout_seconds=0, settle_seconds=0, is_offline=is_offline)
    assert health_problem(SystemFiles(tmp_path), trial).endswith("--gate --online") != is_offline
