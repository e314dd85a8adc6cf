"""Detects which containers were killed by the OOM killer.

Podman up to 4.x cannot detect this, because conmon records the kill in the wrong directory.

With cgroup v1, an eventfd is registered on the container's memory.oom_control between init and start, so that
even an immediate kill is seen. The kernel also signals the eventfd when the cgroup is removed. See section 10
of the kernel's cgroup-v1/memory.rst.

With cgroup v2, memory.events includes descendants. The parent's oom_kill counter therefore still shows the
kill after the container's cgroup is gone. See the kernel's cgroup-v2.rst.

Results are saved in a tmpfs directory, so they survive an agent restart but not a reboot.
"""

import asyncio
import contextlib
import os
from dataclasses import dataclass
from pathlib import Path

from edgekube.host.runtime.cgroups import Cgroups
from edgekube.lib.filesystem.files import closing_descriptor

KILLED_SUFFIX = ".oom"
BASELINE_SUFFIX = ".before"
SIGKILLED = 137
REMOVAL_SIGNAL_DELAY_SECONDS = 0.1
"""The time that the kernel may take to signal that a cgroup has been removed."""


@dataclass(slots=True)
class OomEventfd:
    """An eventfd that is registered for the OOM notifications of a cgroup.

    `signals` counts the OOM events, plus one final signal when the cgroup is removed.
    """

    folder: Path
    descriptor: int
    signals: int = 0
    seen: bool = False
    """Whether a signal arrived while the cgroup still existed, which proves that it was an OOM event."""

    def read(self) -> None:
        """Read the pending cgroup OOM notifications, and add their number to the `signals` counter.

        Do nothing if the eventfd is closed.
        """
        if self.descriptor < 0:
            return
        with contextlib.suppress(BlockingIOError):
            self.signals += os.eventfd_read(self.descriptor)
            self.seen = self.seen or self.folder.exists()

    def close(self) -> None:
        """Close the eventfd and forget its descriptor number, because another file may reuse it."""
        if self.descriptor >= 0:
            asyncio.get_running_loop().remove_reader(self.descriptor)
            os.close(self.descriptor)
            self.descriptor = -1

    @property
    def killed(self) -> bool:
        """Whether the kernel has reported an out-of-memory event for the container's cgroup.

        The kernel also notifies the eventfd once when the cgroup is removed. A notification is therefore
        ignored if the removal could have caused it.
        """
        return self.seen or self.signals >= 2


class OomWatcher:
    """Tracks which containers were OOM-killed, by container ID."""

    def __init__(self, folder: Path, cgroups: Cgroups) -> None:
        self._folder = folder
        self._cgroups = cgroups
        self._watches: dict[str, OomEventfd] = {}
        self._killed = {file.stem for file in folder.glob(f"*{KILLED_SUFFIX}")} if folder.is_dir() else set()
        self._stopped: set[str] = set()

    def watches(self, container: str) -> bool:
        """Return whether the container is being monitored for OOM kills."""
        return container in self._watches or (self._folder / f"{container}{BASELINE_SUFFIX}").exists()

    def arm(self, container: str, path: str) -> None:
        """Start monitoring a container for OOM kills.

        The container is about to start or already runs in the cgroup `path`.
        """
        self.disarm(container)
        self._killed.discard(container)
        self._stopped.discard(container)
        self._folder.mkdir(parents=True, exist_ok=True)
        (self._folder / f"{container}{KILLED_SUFFIX}").unlink(missing_ok=True)
        if self._cgroups.version == 1:
            # There is nothing to monitor if the memory controller is missing or the cgroup is already gone.
            with contextlib.suppress(OSError):
                self._watches[container] = self._register(container, path)
        else:
            parent = path.rpartition("/")[0]
            text = f"{self._cgroups.oom_kills(parent)} {parent}"
            (self._folder / f"{container}{BASELINE_SUFFIX}").write_text(text)

    def stopping(self, container: str) -> None:
        """Record that the agent is stopping the container, so its SIGKILL is not taken for an OOM kill."""
        self._stopped.add(container)

    async def killed(self, container: str, exit_code: int) -> bool:
        """Return whether the OOM killer killed a container that exited with `exit_code`."""
        if exit_code == 0:
            return False
        if container in self._killed:
            return True
        watch = self._watches.get(container)
        if watch is not None:
            watch.read()
            if watch.signals == 1 and not watch.killed:
                await asyncio.sleep(REMOVAL_SIGNAL_DELAY_SECONDS)
                watch.read()
            found = watch.killed or container in self._killed
        else:
            found = (
                exit_code == SIGKILLED
                and container not in self._stopped
                and self._kill_count_increased(container)
            )
        self.disarm(container)
        if found:
            self._record_kill(container)
        return found

    def forget(self, container: str) -> None:
        """Discard all OOM monitoring state of a removed container."""
        self.disarm(container)
        self._stopped.discard(container)
        if container in self._killed:
            self._killed.discard(container)
            (self._folder / f"{container}{KILLED_SUFFIX}").unlink(missing_ok=True)

    def disarm(self, container: str) -> None:
        """Stop monitoring a container for OOM kills."""
        watch = self._watches.pop(container, None)
        if watch is not None:
            watch.close()
        (self._folder / f"{container}{BASELINE_SUFFIX}").unlink(missing_ok=True)

    def close(self) -> None:
        """Close the file descriptors used to detect OOM kills. The records of past kills stay on disk."""
        for watch in self._watches.values():
            watch.close()
        self._watches.clear()

    def _register(self, container: str, path: str) -> OomEventfd:
        folder = self._cgroups.folder("memory", path)
        with closing_descriptor(
            os.open(folder / "memory.oom_control", os.O_RDONLY | os.O_CLOEXEC)
        ) as control:
            descriptor = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
            try:
                (folder / "cgroup.event_control").write_text(f"{descriptor} {control}")
            except OSError:
                os.close(descriptor)
                raise
        watch = OomEventfd(folder, descriptor)
        asyncio.get_running_loop().add_reader(descriptor, self._on_signal, container)
        return watch

    def _on_signal(self, container: str) -> None:
        watch = self._watches[container]
        watch.read()
        if watch.seen:
            self._record_kill(container)

    def _record_kill(self, container: str) -> None:
        self._killed.add(container)
        self._folder.mkdir(parents=True, exist_ok=True)
        (self._folder / f"{container}{KILLED_SUFFIX}").touch()

    def _kill_count_increased(self, container: str) -> bool:
        """Return whether the OOM kill count of the container's parent cgroup has increased.

        The count is compared with its value when monitoring of the container began.
        """
        try:
            text = (self._folder / f"{container}{BASELINE_SUFFIX}").read_text()
        except FileNotFoundError:
            return False
        before, _, parent = text.partition(" ")
        return self._cgroups.oom_kills(parent) > int(before)
