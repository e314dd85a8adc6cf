"""
Supervisor: the first process of a sandbox; starts server and agent, and restarts them when they exit.

In a sandbox it is PID 1 of its own PID, mount, network, UTS and IPC namespaces (namespaces(7)), so
it also reaps orphans, and its death ends everything below it: the kernel takes processes, mounts,
network namespaces and rules away with it. It holds the API's listening socket, so a killed server
loses no connection attempt. Kept small: no asyncio, nothing imported that a supervisor need not have.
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

from edgekube.lib.backoff import MAX_RESTART_SECONDS
from edgekube.machine import host_network

FIRST_DELAY = 0.2
"""Seconds before a dead child is started again, doubled up to MAX_RESTART_SECONDS while it dies young."""
YOUNG = 10.0
PATIENCE = 20.0
"""Seconds the children get to end when we are told to end."""
CRASHES = "crashes.json"
"""The file beside the logs that tells which children died, and how; there is none before one did."""
TAIL_BYTES = 4096


@dataclass(slots=True)
class Child:
    """One supervised program; `process` is None while it is not running."""

    name: str
    command: Sequence[str]
    process: subprocess.Popen[bytes] | None = None
    started: float = 0.0
    delay: float = FIRST_DELAY
    due: float = 0.0
    crashes: int = 0
    """Deaths in a row, each soon after the start."""
    code: int = 0
    """Exit code of the last death; negative: the signal."""

    def start(self, now: float, log: Path, descriptors: Sequence[int]) -> None:
        """Run it, its output appended to `log`."""
        with log.open("ab") as output:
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
        """Plan the next start: soon, later if it keeps dying young."""
        young = now - self.started < YOUNG
        self.delay = min(self.delay * 2, MAX_RESTART_SECONDS) if young else FIRST_DELAY
        self.crashes = self.crashes + 1 if young else 1
        self.code = code
        self.due = now + self.delay
        self.process = None


@dataclass(slots=True)
class Supervisor:
    """Keeps `children` running until SIGTERM or SIGINT, then stops them in reverse order."""

    children: Sequence[Child]
    log_dir: Path
    descriptors: Sequence[int] = ()
    """Inherited by the first child only."""
    stopping: bool = field(default=False, init=False)

    def run(self) -> None:
        """Supervise until told to stop."""
        signal.signal(signal.SIGTERM, self._stop)
        signal.signal(signal.SIGINT, self._stop)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        # Every signal writes a byte here, so none can fall between looking and sleeping.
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
            self._nap(now, wake)
        self._end()

    def _stop(self, _signal: int, _frame: FrameType | None) -> None:
        self.stopping = True

    def _reap(self, now: float) -> None:
        """Collect every dead child; as PID 1 also the orphans of podman and conmon."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            for child in self.children:
                if child.process is not None and child.process.pid == pid:
                    child.process.returncode = os.waitstatus_to_exitcode(status)
                    child.ended(now, child.process.returncode)
                    self._record_crashes()

    def _record_crashes(self) -> None:
        found = {
            child.name: [child.crashes, child.code, child.started if child.process else None]
            for child in self.children
            if child.crashes
        }
        # A full disk must not end the one who restarts the others.
        with contextlib.suppress(OSError):
            new = self.log_dir / f".{CRASHES}"
            new.write_text(json.dumps(found), encoding="ascii")
            new.replace(self.log_dir / CRASHES)

    def _nap(self, now: float, wake: int) -> None:
        """Sleep until a signal comes or the next start is due."""
        due = [child.due - now for child in self.children if child.process is None]
        ready, _, _ = select.select([wake], [], [], max(0.01, min(due)) if due else None)
        if ready:
            os.read(wake, 4096)

    def _end(self) -> None:
        for child in reversed(self.children):
            if child.process is not None:
                child.process.terminate()
                try:
                    child.process.wait(PATIENCE)
                except subprocess.TimeoutExpired:
                    child.process.kill()


def crashes_of(log_dir: Path, now: float) -> list[str]:
    """Say of each child that is down, or was a moment ago, how it ended and what it said last; `now` is monotonic."""
    try:
        found = json.loads((log_dir / CRASHES).read_bytes())
    except (OSError, ValueError):
        return []
    return [
        f"{name} ended {'once' if crashes == 1 else f'{crashes} times in a row'}, last with "
        f"{f'exit code {code}' if code >= 0 else f'signal {-code}'}: {_last_line(log_dir / f'{name}.log')}"
        for name, (crashes, code, started) in found.items()
        if started is None or now - started < YOUNG
    ]


def _last_line(log: Path) -> str:
    try:
        with log.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES))
            lines = file.read().decode(errors="replace").split("\n")
    except OSError as error:
        return str(error)
    return next((line.strip() for line in reversed(lines) if line.strip()), "it said nothing")


def prepare_namespaces() -> None:
    """Make the new namespaces a fresh machine: loopback up, volatile directories empty."""
    unified = Path("/sys/fs/cgroup/unified")
    if os.path.ismount(unified):
        # crun takes a hybrid tree for cgroup v2 and then misses the controllers.
        _run("umount", str(unified))
    for folder in (
        "/run/netns",
        "/run/cdi",
        "/run/crun",
        "/run/runc",
        "/run/wireguard",
        "/run/edgekube-node",
        "/run/edgekube-ingress",
    ):
        Path(folder).mkdir(parents=True, exist_ok=True)
        _run("mount", "-t", "tmpfs", "-o", "mode=755", "edgekube", folder)
    # Podman keeps its 2,048 locks there: shared with the host, those of sandboxes that are gone would use them up.
    _run("mount", "-t", "tmpfs", "-o", "mode=1777,nosuid,nodev", "edgekube", "/dev/shm")  # noqa: S108
    # A machine that starts has booted: its agent counts the restarts of its pods, and says so.
    boot_id = Path("/run/edgekube-node/boot_id")
    boot_id.write_text(f"{uuid.uuid4()}\n", encoding="ascii")
    _run("mount", "--bind", str(boot_id), "/proc/sys/kernel/random/boot_id")
    boot_id.unlink()
    # As systemd has it: mounts made later reach the containers that ask for them (mountPropagation).
    _run("mount", "--make-rshared", "/")
    _run("ip", "link", "set", "lo", "up")


def mount_own_folders(disk: Path) -> None:
    """Give the machine its own of the folders whose paths pods know; their content is in `disk`."""
    for name, folder in (("var-log", Path("/var/log")), ("kubelet", Path("/var/lib/kubelet"))):
        own = disk / name
        own.mkdir(parents=True, exist_ok=True)
        folder.mkdir(parents=True, exist_ok=True)
        _run("mount", "--bind", str(own), str(folder))


def add_node_interface(addresses: Sequence[str]) -> None:
    """Give the namespace the one interface a machine would have; it leads nowhere (a bridge without ports)."""
    _run("ip", "link", "add", "eth0", "type", "bridge")
    for address in addresses:
        # There is nobody to have the same one, and a tentative address could not be bound yet.
        _run("ip", "address", "add", address, "dev", "eth0", *(("nodad",) if ":" in address else ()))
    _run("ip", "link", "set", "eth0", "up")


def add_host_interface() -> None:
    """Create the interface through which slirp4netns connects the sandbox to the host's network."""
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
    """Run what the JSON on the command line says (see `app.sandbox`)."""
    plan = json.loads(sys.argv[1])
    if plan["isolated"]:
        mount_own_folders(Path(plan["log_dir"]) / "machine")
        prepare_namespaces()
        if plan["hostname"]:
            Path("/proc/sys/kernel/hostname").write_text(plan["hostname"])
        if plan["addresses"]:
            add_node_interface(plan["addresses"])
        if plan["online"]:
            add_host_interface()
    log_dir = Path(plan["log_dir"])
    log_dir.mkdir(parents=True, exist_ok=True)
    children = [Child(name, command) for name, command in plan["children"]]
    Supervisor(children, log_dir, plan["descriptors"]).run()


if __name__ == "__main__":
    main()
