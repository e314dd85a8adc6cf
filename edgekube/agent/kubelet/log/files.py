"""List, rotate and remove container log files.

The current file is `<attempt>.log`. Rotated files are named `<attempt>.log.<time>`, so they sort from oldest
to newest.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path

from edgekube.agent.kubelet.common import container_labels
from edgekube.host.runtime.base import ContainerInfo, ContainerPhase, ContainerRuntimeError, SessionManager

log = logging.getLogger(__name__)

LARGE_LOG_BYTES = 64 << 20
"""The total size above which files are deleted in a thread."""


def generations(path: Path) -> list[Path]:
    """Return a container log's files, from the oldest rotated file to the current file."""
    rotated = sorted(path.parent.glob(f"{path.name}.*")) if path.parent.is_dir() else []
    return [*rotated, *((path,) if path.exists() else ())]


def logged_attempts(folder: Path) -> list[int]:
    """Return the attempt numbers that have a log in a container's log directory, oldest first."""
    return sorted(int(path.stem) for path in folder.glob("*.log") if path.stem.isdecimal())


async def remove_logs(path: Path) -> None:
    """Remove a log file and its rotated files."""
    await _remove(generations(path))


async def _remove(files: Sequence[Path]) -> None:
    """Remove files. Large files are removed in a thread, because flash storage is slow to free them."""
    if sum(map(size_of, files)) > LARGE_LOG_BYTES:
        await asyncio.to_thread(_unlink, files)
    else:
        _unlink(files)


def _unlink(files: Iterable[Path]) -> None:
    for file in files:
        file.unlink(missing_ok=True)


class Rotation:
    """Rotates logs that exceed `max_bytes`, and keeps at most `max_files` files per log.

    The limits correspond to the kubelet's containerLogMaxSize and containerLogMaxFiles.
    """

    def __init__(
        self,
        sessions: SessionManager,
        *,
        max_bytes: int,
        max_files: int,
        dropped: Callable[[ContainerInfo], None] = lambda _info: None,
    ) -> None:
        self._sessions = sessions
        self._dropped = dropped
        self._max_bytes = max_bytes
        self._max_files = max_files

    async def sweep(self, containers: Iterable[ContainerInfo], now: float) -> None:
        """Rotate the logs of running containers that have grown too large, and recreate deleted ones."""
        for info in containers:
            path = Path(info.labels.get(container_labels.LOG_PATH, ""))
            if info.phase is not ContainerPhase.RUNNING:
                continue
            try:
                if size_of(path) > self._max_bytes:
                    await self._rotate(info, path, now)
                elif _prepare_replacement(path):
                    # The writer would fill the disk with a deleted file that is never rotated.
                    await self._sessions.reopen_log(info.id)
            except (ContainerRuntimeError, OSError) as error:
                log.warning("cannot rotate the container log %s: %s", path, error)

    async def _rotate(self, container: ContainerInfo, path: Path, now: float) -> None:
        stamp = datetime.fromtimestamp(now, UTC).strftime("%Y%m%d-%H%M%S.%f")
        rotated = path.with_name(f"{path.name}.{stamp}")
        _rename(path, rotated)
        try:
            await self._sessions.reopen_log(container.id)
        except ContainerRuntimeError:
            # The writer still has the old file open. Restore its name so that no lines are lost.
            _rename_back(rotated, path)
            raise
        if oldest := generations(path)[: -self._max_files]:
            await _remove(oldest)
            self._dropped(container)


def _prepare_replacement(path: Path) -> bool:
    """Return whether a log is missing although its pod's directory exists. If so, create its directory."""
    if path.exists() or not path.parent.parent.is_dir():
        return False
    path.parent.resolve().mkdir(parents=True, exist_ok=True)
    return True


def _rename(path: Path, rotated: Path) -> None:
    path.rename(rotated)


def _rename_back(rotated: Path, path: Path) -> None:
    with contextlib.suppress(OSError):
        if not path.exists():
            rotated.rename(path)


def size_of(path: Path) -> int:
    """Return a file's size in bytes, or 0 if it does not exist."""
    try:
        return path.stat().st_size
    except OSError:
        return 0
