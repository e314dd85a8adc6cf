"""Tests that `edgekube status` shows why a supervised program crashes."""

import re

import pytest

from edgekube.cli.main import run
from edgekube.config import cluster_name, saved_options
from edgekube.config.options import UpOptions
from edgekube.install.local import sandbox
from tests.support.waiting import eventually


@pytest.mark.root
def test_status_shows_exit_code_and_last_output_of_a_crashing_server(tmp_path, capsys):
    crashing = ("sh", "-c", "echo no room on the disk; exit 7")
    machine = sandbox.Machine(
        name=cluster_name.default_name(tmp_path),
        run_dir=tmp_path / "run",
        log_dir=tmp_path / "logs",
        children=(("server", crashing),),
        isolated=False,
    )
    saved_options.save_options(UpOptions(data_dir=tmp_path, run_dir=tmp_path / "run", name=machine.name))
    args = ["status", "--data-dir", str(tmp_path)]
    sandbox.start(machine)
    try:
        # The server keeps exiting, so a slow check can miss any single count.
        expected = (
            r"restarting; server exited ([2-9]|\d\d) times in a row, "
            "most recently with exit code 7: no room on the disk"
        )

        def status():
            run(args)
            return capsys.readouterr().out

        eventually(lambda: re.search(expected, status()), "the status describes the crashes")
    finally:
        sandbox.stop(tmp_path / "run", machine.name)
