"""Runs an isolated podman service with its own namespaces, storage and cgroups.

Closing the machine removes all of them.
"""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable
from pathlib import Path

from edgekube.host.runtime.image_archive import ArchiveEntry, write_archive
from edgekube.host.runtime.podman.service import PodmanService, ServicePaths

IMAGE = "localhost/edgekube-test:1"
APPLETS = (
    "sh",
    "cat",
    "date",
    "echo",
    "env",
    "false",
    "head",
    "hostname",
    "id",
    "kill",
    "ls",
    "printenv",
    "ps",
    "seq",
    "sleep",
    "stty",
    "tail",
    "touch",
    "true",
    "tty",
    "wc",
    "yes",
    "pwd",
    "mkdir",
    "readlink",
)
# Prepare the namespaces as the sandbox prepares a node. While `unified` is mounted, crun mistakes a hybrid
# cgroup hierarchy for cgroup v2.
INIT = """
set -e
umount /sys/fs/cgroup/unified 2>/dev/null || true
for folder in /run/netns /run/crun /run/runc /run/runsc /dev/shm; do mkdir -p $folder; mount -t tmpfs -o mode=755 test $folder; done
ip link set lo up
echo ready
while :; do sleep 1000 & wait $! || true; done
"""  # noqa: E501


def make_image(folder: Path) -> Path:
    """Write the archive of the image that all tests use, and return its path."""
    path = folder / "image.tar"
    write_archive(
        path,
        IMAGE,
        binary=Path("/bin/busybox"),
        applets=APPLETS,
        command=("sh", "-c", "trap 'exit 0' TERM; sleep 1000 & wait"),
        files={"image-file": ArchiveEntry(b"from the image\n")},
    )
    return path


class PodmanMachine:
    """A podman service in its own namespaces. It can be killed and started repeatedly."""

    def __init__(self, *, oci_runtime: str = "") -> None:
        # pytest's directory is not used, because a Unix socket path is limited to 107 characters.
        self.root = Path(tempfile.mkdtemp(prefix="ekrt-"))
        self.cgroup = f"/ekrt-{os.getpid()}-{uuid.uuid4().hex[:8]}"
        self.paths = ServicePaths(self.root / "data", self.root / "run")
        self.oci_runtime = oci_runtime
        self.repairs: list[str] = []
        """The repairs that preceded the most recent start of the service."""
        self._boot()

    def _boot(self) -> None:
        self._init = subprocess.Popen(
            [
                *("unshare", "--mount", "--net", "--pid", "--uts", "--ipc", "--fork", "--kill-child=KILL"),
                *("--mount-proc", "--propagation", "private", "sh", "-c", INIT),
            ],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        assert self._init.stdout is not None
        assert self._init.stdout.readline() == b"ready\n"
        self.pid1 = int(Path(f"/proc/{self._init.pid}/task/{self._init.pid}/children").read_text())
        # Entering a mount namespace changes the working directory to /. A real agent never runs the service
        # there.
        work = self.paths.run / "work"
        work.mkdir(parents=True)
        self.enter = ("nsenter", "-t", str(self.pid1), "-m", "-n", "-p", "-u", "-i", f"--wdns={work}", "--")
        self.service = PodmanService(self.paths, oci_runtime=self.oci_runtime, enter=self.enter)
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start a service that never exits by itself, and wait until it accepts connections."""
        self.repairs = self.service.store.prepare()
        settings = self.service.configure()
        self.paths.socket.unlink(missing_ok=True)
        with (self.root / "podman.log").open("ab") as output:
            self._process = subprocess.Popen(
                [
                    *self.enter,
                    *self.service.command(),
                    "system",
                    "service",
                    "--time=0",
                    f"unix://{self.paths.socket}",
                ],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=output,
                env=os.environ | {"CONTAINERS_CONF": str(settings)},
                start_new_session=True,
            )
        while not self._is_listening():
            assert self._process.poll() is None, (self.root / "podman.log").read_text()
            time.sleep(0.01)

    def _is_listening(self) -> bool:
        """Try to connect, because the socket file exists shortly before the service listens."""
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.connect_ex(str(self.paths.socket)) == 0

    def pid(self) -> int:
        """Return the PID of the service in the host's PID namespace."""
        assert self._process is not None
        return service_pid(self._process.pid)

    def suspend(self) -> None:
        """Make the service hang by sending it SIGSTOP."""
        os.kill(self.pid(), signal.SIGSTOP)

    def resume(self) -> None:
        """Resume the service, and also nsenter, which stops with its child but does not resume with it."""
        assert self._process is not None
        os.kill(self.pid(), signal.SIGCONT)
        os.kill(self._process.pid, signal.SIGCONT)

    def kill(self) -> None:
        """Kill the service with SIGKILL, and delete its socket as `PodmanService` does after a failure."""
        if self._process is not None:
            os.kill(self.pid(), signal.SIGKILL)
            self._process.wait()
            self._process = None
            self.paths.socket.unlink(missing_ok=True)

    def wait(self) -> None:
        """Wait until the service has exited."""
        assert self._process is not None
        self._process.wait()
        self._process = None

    def podman(self, *arguments: str) -> str:
        """Run the podman CLI on the same storage, as a check that is independent of edgekube."""
        base = [word for word in self.service.command() if word not in {"setpriv", "--pdeathsig", "KILL"}]
        environment = os.environ | {"CONTAINERS_CONF": str(self.paths.run / "containers.conf")}
        return subprocess.run(
            [*self.enter, *base, *arguments], check=True, capture_output=True, text=True, env=environment
        ).stdout

    def reboot(self, while_off: Callable[[], object] = lambda: None) -> None:
        """Kill all processes, clear the runtime directory, call `while_off` and start the service again."""
        self._halt()
        shutil.rmtree(self.paths.run)
        while_off()
        self._boot()
        self.start()

    def close(self) -> None:
        """Kill all processes, and remove the cgroups and files."""
        self._halt()
        shutil.rmtree(self.root, ignore_errors=True)

    def _halt(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid1, signal.SIGKILL)
        self._init.wait()
        if self._init.stdout is not None:
            self._init.stdout.close()
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        remove_cgroups(self.cgroup)


def service_pid(launcher: int) -> int:
    """Return the PID of the child that nsenter forks to enter a PID namespace."""
    children: list[str] = []
    while not children:
        children = Path(f"/proc/{launcher}/task/{launcher}/children").read_text().split()
        time.sleep(0.005)
    return int(children[0])


def remove_cgroups(parent: str) -> None:
    """Remove a cgroup from every hierarchy, and retry while the kernel is still emptying it."""
    root = Path("/sys/fs/cgroup")
    for tree in [folder / parent.lstrip("/") for folder in (root, *root.iterdir()) if folder.is_dir()]:
        for _ in range(200):
            folders = sorted((Path(base) for base, _, _ in os.walk(tree)), key=lambda p: -len(p.parts))
            for folder in folders:
                with contextlib.suppress(OSError):
                    folder.rmdir()
            if not tree.exists():
                break
            time.sleep(0.01)
