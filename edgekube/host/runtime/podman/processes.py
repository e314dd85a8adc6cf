"""Checks a container's processes and its conmon directly in the kernel, without relying on podman."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Collection

from edgekube.host.runtime.base import ContainerPhase
from edgekube.host.runtime.cgroups import Cgroups
from edgekube.host.runtime.podman.private_files.conmon import has_lost_conmon
from edgekube.host.runtime.podman.translate import PHASES, cgroup_path, signal_number
from edgekube.lib.json_types import JsonObject

KILL_TIMEOUT_SECONDS = 10.0
"""The time that the kernel may take to terminate killed processes."""
MIN_POLL_SECONDS = 0.01
"""The initial interval between checks whether a stopping container has exited."""
MAX_POLL_SECONDS = 0.25
"""The longest interval between checks whether a stopping container has exited."""


class ContainerProcesses:
    """Finds, kills and waits for a container's processes by using its cgroup path."""

    def __init__(self, cgroups: Cgroups) -> None:
        self._cgroups = cgroups

    def send_signal(self, container: str, path: str, *, pid: int, name: str) -> bool:
        """Send the signal `name` to a process of the container.

        Returns:
            False if the container has no process with this PID. No signal is sent then, because an unrelated
            process may have reused the PID.
        """
        if pid not in self._processes_of(container, path):
            return False
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal_number(name))
        return True

    async def kill(self, container: str, path: str) -> None:
        """Kill all remaining processes in the container's cgroup and wait for them to exit."""
        processes = self._processes_of(container, path)
        for pid in processes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if processes:
            await self.wait_for_exit(path, processes, main=-1, seconds=KILL_TIMEOUT_SECONDS)

    async def wait_for_exit(self, path: str, before: Collection[int], *, main: int, seconds: float) -> None:
        """Wait until the main process or all processes in a cgroup have exited, or until the timeout.

        Args:
            path: The cgroup path.
            before: The PIDs that were in the cgroup before the wait.
            main: The PID of the main process. If it is not in `before`, wait for all processes.
            seconds: The maximum time to wait.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        interval = MIN_POLL_SECONDS
        while (current := self._cgroups.processes(path)) and (main in current or main not in before):
            remaining = deadline - loop.time()
            if remaining <= 0:
                return
            await asyncio.sleep(min(interval, remaining))
            interval = min(interval * 1.5, MAX_POLL_SECONDS)

    def has_exited_unnoticed(self, details: JsonObject) -> bool:
        """Return whether podman shows a container as running although its processes and conmon are gone."""
        container_id = details["Id"]
        state = details["State"]
        return (
            PHASES.get(state["Status"]) is ContainerPhase.RUNNING
            # Podman reads the cgroup path from the main process, if that process exists.
            and container_id not in state.get("CgroupPath", "")
            and not self._cgroups.processes(cgroup_path(details["HostConfig"]["CgroupParent"], container_id))
            and has_lost_conmon(details)
        )

    def _processes_of(self, container: str, path: str) -> Collection[int]:
        # Podman reports the cgroup of whichever process has the container's PID, even after it was reused.
        if container not in path:
            return ()
        # cgroup v2 lists a process of another PID namespace as 0, which kill(2) takes for the caller's group.
        return [pid for pid in self._cgroups.processes(path) if pid]
