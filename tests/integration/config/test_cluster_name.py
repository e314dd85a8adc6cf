"""Tests that the name of a running cluster cannot be used again."""

import pytest

from edgekube.config.options import UpOptions
from edgekube.install.local import sandbox
from edgekube.install.local.up import up
from edgekube.lib.errors import EdgekubeError


def test_up_command_rejects_name_of_a_cluster_running_in_another_directory(tmp_path):
    logs = tmp_path / "a" / "logs"
    sandbox.start(sandbox.Machine(name="x", run_dir=tmp_path, log_dir=logs, children=(), isolated=False))
    try:
        with pytest.raises(
            EdgekubeError, match=f"named x is already running in {tmp_path / 'a'}. Choose another --name"
        ):
            up(UpOptions(data_dir=tmp_path / "b", run_dir=tmp_path, name="x", timeout_seconds=1), print)
    finally:
        sandbox.stop(tmp_path, "x")
