"""Runs Debian's dockerd for tests, always in separate namespaces.

`make system-test SUITE=platforms/adapters` unpacks the package without installing it.
"""

import os
import socket
import subprocess
import sys
from pathlib import Path

from tests.support.runtime.machine import PodmanMachine
from tests.support.waiting import eventually

PROGRAMS = Path(sys.prefix, "docker", "usr")


def command(root: Path, cgroup: str) -> list[str]:
    """Return the command line for a dockerd that keeps its files below `root`.

    containerd always uses /run/containerd, so the command first mounts a tmpfs on such fixed paths.
    """
    (root / "daemon.json").write_text(
        f'{{"deprecated-key-path": "{root}/key.json"}}' if _is_version_20() else "{}"
    )
    mount_script = (
        "for d in /run/containerd /run/docker /opt/containerd; do mkdir -p $d; "
        'mountpoint -q $d || mount -t tmpfs test $d; done; exec "$@"'
    )
    return [
        "env",
        f"PATH={PROGRAMS}/sbin:{PROGRAMS}/bin:{os.environ['PATH']}",
        "sh",
        "-ec",
        mount_script,
        "-",
        "dockerd",
        f"--config-file={root}/daemon.json",
        f"--data-root={root}/docker",
        "--pidfile=",
        f"--host=unix://{root}/docker.sock",
        "--iptables=false",
        "--bridge=none",
        "--live-restore",
        "--exec-opt=native.cgroupdriver=cgroupfs",
        f"--cgroup-parent={cgroup}",
    ]


def _is_version_20() -> bool:
    return b"version 20." in subprocess.check_output([PROGRAMS / "sbin/dockerd", "--version"])


class DockerMachine(PodmanMachine):
    """A test machine with the namespaces of `PodmanMachine` that runs dockerd instead of podman."""

    def start(self) -> None:
        with (self.root / "docker.log").open("ab") as output:
            self._process = subprocess.Popen(
                [*self.enter, *command(self.root, self.cgroup)], stdout=output, stderr=output
            )
        eventually(self._responds, "dockerd responds")

    def docker(self, *args: str) -> str:
        return subprocess.check_output(
            [PROGRAMS / "bin/docker", f"--host=unix://{self.root}/docker.sock", *args], text=True
        )

    def _responds(self) -> bool:
        assert self._process.poll() is None, (self.root / "docker.log").read_text()
        with socket.socket(socket.AF_UNIX) as sock:
            if sock.connect_ex(f"{self.root}/docker.sock"):
                return False
            sock.sendall(b"GET /_ping HTTP/1.0\r\n\r\n")
            return b"200" in sock.recv(100)
