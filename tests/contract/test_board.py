"""Contract tests for the `Board` interface.

They run against `FakeBoard`, and against `LinuxBoard` on this machine and on file trees that imitate a
Raspberry Pi 4 and 5.
"""

import os
import re
from contextlib import ExitStack
from subprocess import PIPE, Popen

import pytest

from edgekube.host.board.base import Board
from edgekube.host.board.linux import LinuxBoard, ProcessTraits
from edgekube.lib.problems import Problem
from edgekube.lib.process.expendable import BACKGROUND, KILLED
from edgekube.testing.board import FakeBoard
from tests.support.boards import file_trees

LABEL = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?")


@pytest.fixture(params=["fake", "here", "pi4", "pi5"])
def board(request, tmp_path) -> Board:
    process = ProcessTraits(machine="aarch64", pointer_bits=64, page_size=4096)
    make = {
        "fake": FakeBoard,
        "here": LinuxBoard,
        "pi4": lambda: LinuxBoard(file_trees.pi4(tmp_path), process=process),
        "pi5": lambda: LinuxBoard(file_trees.pi5(tmp_path), process=process),
    }
    return make[request.param]()


def test_board_hardware_and_os_information_is_stable_and_plausible(board: Board) -> None:
    facts = board.facts()
    assert facts == board.facts()
    assert facts.architecture in {"arm64", "arm", "amd64", "386", "riscv64"}
    assert facts.operating_system == "linux"
    assert facts.hostname
    assert facts.kernel_version
    assert facts.boot_id
    assert facts.system_uuid or not facts.machine_id, "a system without systemd may have no machine ID"
    assert facts.cpus >= 1
    assert facts.memory > 1 << 20
    for key, value in facts.labels.items():
        assert key.startswith("edgekube.io/")
        assert LABEL.fullmatch(value)


def test_board_stats_are_within_plausible_bounds(board: Board) -> None:
    usage = board.stats()
    facts = board.facts()
    assert usage.cpu_ns > 0
    assert 0 < usage.memory_working_set <= facts.memory
    assert 0 < usage.memory_used <= facts.memory
    assert 0 < usage.memory_available <= facts.memory
    assert 0 <= usage.disk_available <= usage.disk_capacity
    assert 0 <= usage.inodes_free <= usage.inodes
    assert usage.temperature is None or -40 < usage.temperature < 120


def test_board_cpu_counter_never_decreases(board: Board) -> None:
    first = board.stats()
    second = board.stats()
    assert second.cpu_ns >= first.cpu_ns


def test_each_failed_board_preflight_check_describes_the_problem_and_a_fix(board: Board) -> None:
    for failure in board.condition_failures():
        assert failure.message
        assert failure.remedy


def test_fake_board_returns_the_hardware_info_and_metrics_and_failed_checks_that_were_set() -> None:
    board = FakeBoard()
    board.set_facts(boot_id="other")
    board.set_stats(temperature=90.0)
    board.set_preflight_failures([Problem(reason="CheckFailed", message="cold")])
    assert board.facts().boot_id == "other"
    assert board.stats().temperature == 90.0
    assert board.condition_failures()[0].message == "cold"


@pytest.mark.parametrize("is_fake", [True, False])
def test_newest_expendable_programs_are_killed_and_counted_once(is_fake, tmp_path) -> None:
    # The board sees only the processes that are linked here, and not those of other tests.
    board = FakeBoard() if is_fake else LinuxBoard(tmp_path)
    (tmp_path / "proc").mkdir()
    with ExitStack() as stack:

        def start(launcher):
            command = (*launcher, "sh", "-c", "echo; read line")
            process = stack.enter_context(Popen(command, stdin=PIPE, stdout=PIPE))
            process.stdout.readline()
            return process

        *programs, other = map(start, (BACKGROUND, BACKGROUND, BACKGROUND, ("choom", "--adjust=1000", "--")))
        for name in ("self", os.getpid(), other.pid, *(each.pid for each in programs)):
            (tmp_path / f"proc/{name}").symlink_to(f"/proc/{name}")
        if is_fake:
            board.expendable = [0, 1, 2]
        for limit, count, survivors in ((1, 1, [0, 1]), (None, 2, []), (None, 0, [])):
            assert board.kill_expendable(limit=limit) == count
            if is_fake:
                assert board.expendable == survivors
            else:
                assert {each.wait(10) for each in programs[len(survivors) :]} == {KILLED}
        assert other.poll() is None
