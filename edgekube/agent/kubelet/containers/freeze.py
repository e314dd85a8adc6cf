"""Suspends pods with the cgroup freezer, so that their volumes can be read in a consistent state.

A pod must never stay frozen. During each freeze, a small guard process waits to thaw the pod if the agent
exits or hangs. The agent also thaws all pods when it starts, in case the guard was killed with it.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection
from pathlib import Path

from edgekube.agent.kubelet.containers.cgroup_cleanup import pod_cgroups
from edgekube.host.runtime.cgroups import Cgroups
from edgekube.lib.aio import Signal
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.tasks import time_limit

GUARD_MARGIN_SECONDS = 2.0
POLL_SECONDS = 0.005
_GUARD = (
    'trap "" TERM; timeout -s KILL "$1" cat; value=$2; shift 2; for file; do echo "$value" >"$file"; done'
)


class FreezeError(EdgekubeError):
    """A pod could not be frozen, or the work did not finish within the time limit."""


class Freezer:
    """Freezes the pods of this node. `mount` is the mount point of the cgroup file system."""

    def __init__(self, mount: Path) -> None:
        self._cgroups = Cgroups(mount)
        self._is_v2 = self._cgroups.version == 2
        self._frozen_value = "1" if self._is_v2 else "FROZEN"
        self._thawed_value = "0" if self._is_v2 else "THAWED"
        self._frozen_uids: set[str] = set()
        self._freeze_counts: dict[str, int] = {}
        self._thawed = Signal()

    @contextlib.asynccontextmanager
    async def frozen(self, cgroups: Collection[str], *, limit_seconds: float) -> AsyncIterator[None]:
        """Keep pods frozen while the body runs. If another task has frozen one of them, wait for it first.

        Args:
            cgroups: The pods' cgroup paths. A cgroup that does not exist is skipped, so the caller must check
                that the files did not change while it read them.
            limit_seconds: The time after which the body is canceled.

        Raises:
            FreezeError: The pods cannot be frozen, or the time limit was reached.
        """
        files = {Path(path).name.removeprefix("pod"): self._control_file(path) for path in cgroups if path}
        if not files:
            yield
            return
        await self._thawed.until(lambda: self._frozen_uids.isdisjoint(files))
        self._frozen_uids.update(files)
        self._freeze_counts.update({uid: self._freeze_counts.get(uid, 0) + 1 for uid in files})
        limit = time_limit(limit_seconds)
        try:
            async with self._guarded(files.values(), limit_seconds + GUARD_MARGIN_SECONDS), limit:
                for file in files.values():
                    while not self._freeze(file):  # noqa: ASYNC110 - cgroup v1 has no notification
                        await asyncio.sleep(POLL_SECONDS)
                yield
        except TimeoutError as error:
            if not limit.expired():
                raise
            raise FreezeError(f"a pod may be frozen for only {limit_seconds:g} seconds") from error
        finally:
            self._frozen_uids.difference_update(files)
            self._thawed.notify()

    async def until_thawed(self, uid: str) -> int:
        """Wait until a pod is not frozen, and return how often it has been frozen."""
        await self._thawed.until(lambda: uid not in self._frozen_uids)
        return self._freeze_counts.get(uid, 0)

    def forget(self, uid: str) -> None:
        """Forget a pod that no longer exists."""
        self._freeze_counts.pop(uid, None)

    def thaw_all(self, root: str) -> None:
        """Thaw the pods below the cgroup `root`, which an earlier run of the agent may have left frozen."""
        for path in pod_cgroups(self._cgroups.root, root):
            self._thaw(self._control_file(path))

    @contextlib.asynccontextmanager
    async def _guarded(self, files: Collection[Path], seconds: float) -> AsyncIterator[None]:
        """Thaw cgroups when the body ends, when this process exits, or after `seconds`."""
        try:
            guard = await asyncio.create_subprocess_exec(
                *("sh", "-c", _GUARD, "edgekube-thaw", str(seconds), self._thawed_value),
                *files,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.DEVNULL,
                stderr=asyncio.subprocess.DEVNULL,
                start_new_session=True,
            )
        except OSError as error:
            raise FreezeError(f"cannot start the process that thaws the pod: {error}") from error
        assert guard.stdin is not None
        try:
            yield
        finally:
            for file in files:
                self._thaw(file)
            guard.stdin.close()
            await guard.wait()

    def _control_file(self, path: str) -> Path:
        return self._cgroups.folder("freezer", path) / ("cgroup.freeze" if self._is_v2 else "freezer.state")

    def _freeze(self, file: Path) -> bool:
        """Request a freeze, and return whether all processes have stopped."""
        try:
            file.write_text(self._frozen_value)
            if self._is_v2:
                return "frozen 1" in file.with_name("cgroup.events").read_text()
            return file.read_text().strip() == self._frozen_value
        except FileNotFoundError:
            return True
        except OSError as error:
            raise FreezeError(f"cannot freeze the pod through {file}: {error.strerror}") from error

    def _thaw(self, file: Path) -> None:
        with contextlib.suppress(OSError):  # The pod may have been removed.
            file.write_text(self._thawed_value)
