"""The end of a node's pods while no agent runs."""

import subprocess

import pytest

from edgekube.joining.node_cleanup import kill_pods


@pytest.mark.parametrize(("grace", "noted"), [(60, b"137\n"), (0, b"")])
def test_a_monitor_has_a_while_to_note_its_containers_end(tmp_path, grace, noted):
    (tmp_path / "conmon").symlink_to("/bin/sh")
    command = [tmp_path / "conmon", "-c", "sleep 60 & echo $!; wait $!; echo $?"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as monitor:
        container = int(monitor.stdout.readline())
        kill_pods(lambda: [monitor.pid, container] if monitor.poll() is None else [], grace=grace)
        assert monitor.stdout.read() == noted
