"""Tests the fixes that `edgekube up` offers on a Raspberry Pi with the stock operating system."""

import io
import sys

import pytest

from edgekube.cli.machine.up_fixes import offer_fixes
from edgekube.host.board import preflight
from edgekube.install import fixes
from tests.support.boards import file_trees
from tests.support.boards.linux import board


def offer(root, monkeypatch, answer: str, *, is_terminal: bool = True, is_shown: bool = True) -> str:
    stdin = io.StringIO(answer)
    stdin.isatty = lambda: is_terminal
    monkeypatch.setattr("sys.stdin", stdin)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_shown)
    return offer_fixes(preflight.run(board(root).check_inputs(), preflight.BEFORE_UP), root)


def test_accepted_fix_enables_the_memory_cgroup_and_leaves_the_reboot_to_the_user(
    tmp_path, monkeypatch, capsys
):
    cmdline = file_trees.pi_without_memory(tmp_path) / "boot/firmware/cmdline.txt"
    original = cmdline.read_text()
    assert offer(tmp_path, monkeypatch, "y\n").endswith("run: sudo reboot")
    assert "cgroup_enable=memory" in cmdline.read_text()
    assert "[y/N]" in capsys.readouterr().err
    assert offer(tmp_path, monkeypatch, "").endswith("run: sudo reboot")
    assert capsys.readouterr().err == ""
    for step in fixes.plan_undo(tmp_path):
        step.apply()
    assert cmdline.read_text() == original


@pytest.mark.parametrize(("answer", "is_terminal"), [("\n", True), ("", True), ("y\n", False)])
def test_boot_files_stay_unchanged_without_consent_on_a_terminal(tmp_path, monkeypatch, answer, is_terminal):
    cmdline = file_trees.pi_without_memory(tmp_path) / "boot/firmware/cmdline.txt"
    advice = offer(tmp_path, monkeypatch, answer, is_terminal=is_terminal)
    assert advice.endswith("run: sudo edgekube status --fix && sudo reboot")
    assert "cgroup_enable=memory" not in cmdline.read_text()


def test_no_prompt_waits_in_redirected_output(tmp_path, monkeypatch, capsys):
    file_trees.pi_without_memory(tmp_path)
    assert "status --fix" in offer(tmp_path, monkeypatch, "y\n", is_shown=False)
    assert capsys.readouterr().err == ""


def test_healthy_board_gets_no_prompt_and_no_advice(tmp_path, monkeypatch, capsys):
    file_trees.pi4(tmp_path)
    assert offer(tmp_path, monkeypatch, "y\n") == ""
    assert capsys.readouterr().err == ""
