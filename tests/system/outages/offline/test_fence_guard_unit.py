"""Tests the fence guard as a systemd unit on a booted machine.

systemd must reboot the machine if the guard hangs, and in no other case.
"""

import os
import shlex
import time
from pathlib import Path

import pytest

from edgekube.agent.kubelet.offline import fence_guard
from edgekube.agent.kubelet.offline.guard_process import AS_SERVICE
from tests.support.machines.images import Image
from tests.support.machines.nspawn import Lan

START = f"mkdir -p /run/f; echo 1e12 > /run/f/uid; {shlex.join(AS_SERVICE)} python3 -IS /opt/guard.py /run/f"


@pytest.mark.timeout(1200)
def test_machine_reboots_if_the_pod_fencing_process_hangs_but_not_if_it_exits_normally():
    with Lan(f"fence{os.getpid()}") as lan:
        machine = lan.create("m11", Image("bookworm"), host=11, repository=False)
        machine.put(Path(fence_guard.__file__), "/opt/guard.py")
        machine.start()
        machine.run(f"{START}; sleep 20; systemctl is-active edgekube-fence; rm /run/f/uid")
        machine.run("while systemctl is-active edgekube-fence; do sleep 1; done; test -d /run/f")
        machine.run(
            f"{START}; systemctl stop edgekube-fence; {START}; sleep 3; systemctl kill -s STOP edgekube-fence"
        )
        frozen_at = time.monotonic()
        while machine.attempt("test -d /run/f").returncode == 0:
            assert time.monotonic() - frozen_at < 60
            time.sleep(2)
        print(f"\nthe machine went down {time.monotonic() - frozen_at:.0f} s after the guard froze")
        assert time.monotonic() - frozen_at > 5
