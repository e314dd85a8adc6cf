"""Tests that an agent in a container does not set the clock of its host."""

import subprocess
import sys

import pytest


@pytest.mark.root
def test_agent_in_container_refuses_to_set_host_clock():
    code = "from edgekube.host.board.clock import LinuxClock; LinuxClock().step(0)"
    # The capability is dropped, so that the clock cannot change even if this test fails.
    sandbox = ("unshare", "--pid", "--fork", "setpriv", "--bounding-set", "-sys_time")
    result = subprocess.run(
        [*sandbox, sys.executable, "-c", code], capture_output=True, text=True, check=False
    )
    assert "cannot set the clock from a container" in result.stderr
