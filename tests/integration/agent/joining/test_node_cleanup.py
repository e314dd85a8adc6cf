"""Tests how a node's pods are killed while no agent is running."""

import subprocess

import pytest

from edgekube.agent.joining.node_cleanup import kill_pods


@pytest.mark.parametrize(("grace", "exit_code_output"), [(60, b"137\n"), (0, b"")])
def test_killing_all_pods_gives_conmon_time_to_record_the_container_exit_codes(
    tmp_path, grace, exit_code_output
):
    (tmp_path / "conmon").symlink_to("/bin/sh")
    command = [tmp_path / "conmon", "-c", "sleep 60 & echo $!; wait $!; echo $?"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as monitor:
        container = int(monitor.stdout.readline())
        kill_pods(lambda: [monitor.pid, container] if monitor.poll() is None else [], grace=grace)
        assert monitor.stdout.read() == exit_code_output
