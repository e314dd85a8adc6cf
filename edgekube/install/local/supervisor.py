"""The supervisor, which starts the server and the agent and restarts them when they exit.

When the cluster is isolated from the host, the supervisor is PID 1 of its own PID, mount, network, UTS and
IPC namespaces (see namespaces(7)), so it also reaps orphaned processes. When it exits, the kernel removes all
processes, mounts, network namespaces and firewall rules of the cluster.

The supervisor holds the API server's listening socket, so connection attempts are not lost while the server
restarts. To stay small, it does not use asyncio and imports as little as possible.
"""

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType

from edgekube.install.local import host_network
from edgekube.lib.backoff import MAX_RESTART_SECONDS

INITIAL_RESTART_SECONDS = 0.2
"""The initial delay before a child is restarted.

It doubles up to MAX_RESTART_SECONDS while the child keeps crashing soon after it starts.
"""
MIN_UPTIME_SECONDS = 10.0
"""A child that exits sooner than this after its start is considered to be in a crash loop."""
STOP_TIMEOUT_SECONDS = 20.0
"""The time that each child gets to exit after SIGTERM before it is killed."""
CRASHES = "crashes.json"
"""The file in the log directory that records which children exited and how.

It does not exist until a child has exited.
"""
TAIL_BYTES = 4096


@dataclass(slots=True)
class Child:
    """A supervised program. `process` is None while the program is not running."""

    name: str
    command: Sequence[str]
    is_helper: bool = False
    """Whether the program is restarted if a signal stops it. The server and the agent may be paused."""
    process: subprocess.Popen[bytes] | None = None
    started: float = 0.0
    delay: float = INITIAL_RESTART_SECONDS
    due: float = 0.0
    crashes: int = 0
    """The number of consecutive exits that happened soon after a start."""
    code: int = 0
    """The last exit code. A negative value is the number of the signal that killed the process."""

    def start(self, now: float, log: Path, descriptors: Sequence[int]) -> None:
        """Start the program.

        Args:
            now: The time on the monotonic clock, in seconds.
            log: The file to which the program's output is appended.
            descriptors: The file descriptors that the program inherits.
        """
        try:
            output = log.open("ab")
        except OSError:
            # The program must also start on a read-only disk, so that it can report that problem.
            output = Path(os.devnull).open("ab")  # noqa: SIM115 - closed below
        with output:
            self.process = subprocess.Popen(  # noqa: S603 - our own program
                self.command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=tuple(descriptors),
                start_new_session=True,
            )
        self.started = now

    def ended(self, now: float, code: int) -> None:
        """Record that the child process has exited, and schedule its restart.

        The delay grows each time that the process exits shortly after it was started.
        """
        crashed_early = now - self.started < MIN_UPTIME_SECONDS
        self.delay = min(self.delay * 2, MAX_RESTART_SECONDS) if crashed_early else INITIAL_RESTART_SECONDS
        self.crashes = self.crashes + 1 if crashed_early else 1
        self.code = code
        self.due = now + self.delay
        self.process = None


@dataclass(slots=True)
class Supervisor:
    """Keeps `children` running until SIGTERM or SIGINT, and then stops them in reverse order."""

    children: Sequence[Child]
    log_dir: Path
    descriptors: Sequence[int] = ()
    """The file descriptors that only the first child inherits."""
    stopping: bool = field(default=False, init=False)

    def run(self) -> None:
        """Run the child processes and restart any that exit, until SIGTERM or SIGINT arrives."""
        signal.signal(signal.SIGTERM, self._stop)
        signal.signal(signal.SIGINT, self._stop)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        # Every signal writes a byte to this pipe, so a signal that arrives just before the sleep is not
        # missed.
        wake, written = os.pipe()
        (self.log_dir / CRASHES).unlink(missing_ok=True)
        os.set_blocking(wake, False)
        os.set_blocking(written, False)
        signal.set_wakeup_fd(written, warn_on_full_buffer=False)
        while not self.stopping:
            now = time.monotonic()
            self._reap(now)
            for number, child in enumerate(self.children):
                if child.process is None and child.due <= now:
                    descriptors = () if number else self.descriptors
                    child.start(now, self.log_dir / f"{child.name}.log", descriptors)
                    if child.crashes:
                        self._record_crashes()
            self._sleep(now, wake)
        self._stop_children()

    def _stop(self, _signal: int, _frame: FrameType | None) -> None:
        self.stopping = True

    def _reap(self, now: float) -> None:
        """Reap all exited children. As PID 1, this includes the orphans of podman and conmon."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
            except ChildProcessError:
                return
            if pid == 0:
                return
            for child in self.children:
                if child.process is None or child.process.pid != pid:
                    continue
                if not os.WIFSTOPPED(status):
                    child.process.returncode = os.waitstatus_to_exitcode(status)
                    child.ended(now, child.process.returncode)
                    self._record_crashes()
                elif child.is_helper:
                    os.kill(pid, signal.SIGKILL)

    def _record_crashes(self) -> None:
        found = {
            child.name: [child.crashes, child.code, child.started if child.process else None]
            for child in self.children
            if child.crashes
        }
        # A full disk must not crash the supervisor.
        with contextlib.suppress(OSError):
            new = self.log_dir / f".{CRASHES}"
            new.write_text(json.dumps(found), encoding="ascii")
            new.replace(self.log_dir / CRASHES)

    def _sleep(self, now: float, wake: int) -> None:
        """Sleep until a signal arrives or it is time to restart a child process."""
        due = [child.due - now for child in self.children if child.process is None]
        ready, _, _ = select.select([wake], [], [], max(0.01, min(due)) if due else None)
        if ready:
            os.read(wake, 4096)

    def _stop_children(self) -> None:
        for child in reversed(self.children):
            if child.process is not None:
                child.process.terminate()
                try:
                    child.process.wait(STOP_TIMEOUT_SECONDS)
                except subprocess.TimeoutExpired:
                    child.process.kill()


def crashes_of(log_dir: Path, now: float) -> list[str]:
    """Describe each supervised program that is not running or has just been restarted.

    Args:
        log_dir: The log directory of the supervisor process.
        now: The time on the monotonic clock, in seconds.

    Returns:
        One line per program, with its exit status and the last line of its log.
    """
    try:
        found = json.loads((log_dir / CRASHES).read_bytes())
    except (OSError, ValueError):
        return []
    return [
        (
            f"{name} exited {'once' if crashes == 1 else f'{crashes} times in a row'}, most recently "
            f"with {f'exit code {code}' if code >= 0 else f'signal {-code}'}: "
            f"{_last_line(log_dir / f'{name}.log')}"
        )
        for name, (crashes, code, started) in found.items()
        if started is None or now - started < MIN_UPTIME_SECONDS
    ]


def _last_line(log: Path) -> str:
    try:
        with log.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES))
            lines = file.read().decode(errors="replace").split("\n")
    except OSError as error:
        return str(error)
    return next((line.strip() for line in reversed(lines) if line.strip()), "its log is empty")


def prepare_namespaces() -> None:
    """Make the supervisor's new Linux namespaces resemble a freshly booted machine.

    In particular, the runtime directories under /run are empty.
    """
    unified = Path("/sys/fs/cgroup/unified")
    if os.path.ismount(unified):
        # crun mistakes a hybrid cgroup hierarchy for cgroup v2, and then cannot find the controllers.
        _run("umount", str(unified))
    for folder in (
        "/run/netns",
        "/run/cdi",
        "/run/crun",
        "/run/runc",
        "/run/runsc",
        "/run/wireguard",
        "/run/edgekube-node",
        "/run/edgekube-health",
        "/run/edgekube-ingress",
    ):
        Path(folder).mkdir(parents=True, exist_ok=True)
        _run("mount", "-t", "tmpfs", "-o", "mode=755", "edgekube", folder)
    # Podman keeps its 2,048 locks in /dev/shm. If it were shared with the host, sandboxes that no longer
    # exist would use them up.
    _run("mount", "-t", "tmpfs", "-o", "mode=1777,nosuid,nodev", "edgekube", "/dev/shm")  # noqa: S108
    # Use a new boot ID, so that the agent treats each start as a reboot and reports its pods' restarts.
    boot_id = Path("/run/edgekube-node/boot_id")
    boot_id.write_text(f"{uuid.uuid4()}\n", encoding="ascii")
    _run("mount", "--bind", str(boot_id), "/proc/sys/kernel/random/boot_id")
    boot_id.unlink()
    # Use shared propagation, as systemd does, so that later mounts reach containers that set
    # mountPropagation.
    _run("mount", "--make-rshared", "/")
    _run("ip", "link", "set", "lo", "up")


def mount_own_folders(disk: Path) -> None:
    """Bind-mount directories from `disk` over /var/log and /var/lib/kubelet.

    Pods rely on these exact paths, so each node that runs in its own namespaces on this host needs a private
    copy of both directories.
    """
    for name, folder in (("var-log", Path("/var/log")), ("kubelet", Path("/var/lib/kubelet"))):
        own = disk / name
        own.mkdir(parents=True, exist_ok=True)
        folder.mkdir(parents=True, exist_ok=True)
        _run("mount", "--bind", str(own), str(folder))


def add_node_interface(addresses: Sequence[str]) -> None:
    """Create `eth0` with these addresses. It is a bridge without ports, so it connects to nothing."""
    _run("ip", "link", "add", "eth0", "type", "bridge")
    for address in addresses:
        # Skip duplicate address detection. No conflict is possible, and a tentative address cannot be bound.
        _run("ip", "address", "add", address, "dev", "eth0", *(("nodad",) if ":" in address else ()))
    _run("ip", "link", "set", "eth0", "up")


def add_host_interface() -> None:
    """Create the tap interface through which slirp4netns connects this namespace to the host."""
    commands = host_network.setup_commands(ipv6=_is_ipv6_enabled())
    _run("ip", "-batch", "-", stdin="".join(f"{line}\n" for line in commands))
    for setting in host_network.SYSCTLS:
        Path(setting).write_text("1", encoding="ascii")


def _is_ipv6_enabled() -> bool:
    setting = Path("/proc/sys/net/ipv6/conf/default/disable_ipv6")
    return setting.exists() and setting.read_text(encoding="ascii").strip() == "0"


def _run(*command: str, stdin: str = "") -> None:
    subprocess.run(command, check=True, input=stdin, text=True)  # noqa: S603 - fixed commands


def main() -> None:
    """Run the supervisor process. Its first argument is its configuration as JSON.

    `edgekube.install.local.sandbox` builds that configuration.
    """
    plan = json.loads(sys.argv[1])
    if plan["isolated"]:
        mount_own_folders(Path(plan["files_dir"]))
        prepare_namespaces()
        if plan["hostname"]:
            Path("/proc/sys/kernel/hostname").write_text(plan["hostname"])
        if plan["addresses"]:
            add_node_interface(plan["addresses"])
        if plan["online"]:
            add_host_interface()
    log_dir = Path(plan["log_dir"])
    log_dir.mkdir(parents=True, exist_ok=True)
    children = [Child(name, command, is_helper=name in plan["helpers"]) for name, command in plan["children"]]
    Supervisor(children, log_dir, plan["descriptors"]).run()


if __name__ == "__main__":
    main()
