"""Remembers the containers that podman no longer has, such as those from before a reboot.

The kubelet derives restart counts, last states and the location of logs from dead containers. It also relies
on them to never run a finished container again. Each container therefore has a small record on the disk,
which is written before it starts and after it exits. A record does not contain the container's environment.
"""

import asyncio
import logging
import signal
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from edgekube.lib.filesystem.checked import DamagedFile, read_checked, write_checked
from edgekube.lib.problems import Problems
from edgekube.runtime.base import (
    POD_UID_LABEL,
    ContainerEvent,
    ContainerInfo,
    ContainerManager,
    ContainerNotFound,
    ContainerPhase,
    ContainerStats,
    RuntimeUnavailable,
)
from edgekube.runtime.podman.storage.keeper import ImageKeeper
from edgekube.runtime.spec import ContainerSpec, ResourceLimits

log = logging.getLogger(__name__)

KILLED = 128 + signal.SIGKILL
ORDINARY_EXIT_CODES = frozenset({0, KILLED, 128 + signal.SIGTERM})
"""The exit codes that are no sign of a damaged image."""


class RecordedContainers:
    """Adds the recorded containers to those of podman, and reports failing containers to `keeper`.

    A container that podman has lost before it exited is reported as killed. It has no finish time if this
    process never saw it.
    """

    def __init__(
        self, podman: ContainerManager, folder: Path, *, keeper: ImageKeeper, problems: Problems
    ) -> None:
        self._podman = podman
        self._folder = folder
        self._keeper = keeper
        self._records = _read_records(folder, problems)
        self._seen: set[str] = set()
        self._unsaved: set[str] = set()
        self._writing = asyncio.Lock()

    async def create(self, spec: ContainerSpec) -> str:
        """Create a container and return its ID."""
        if spec.image_id in self._keeper.damaged:
            raise RuntimeUnavailable(f'the image "{spec.image}" is damaged and is being replaced')
        with self._keeper.watching(spec.image_id):
            return await self._podman.create(spec)

    async def start(self, container: str) -> None:
        """Record a container durably, and then start it."""
        info = await self._podman.inspect(container)
        if info.id not in self._records and POD_UID_LABEL in info.labels:
            self._seen.add(info.id)
            await self._save(replace(info, started_at=info.started_at or float(int(time.time()))))
        with self._keeper.watching(info.image_id):
            await self._podman.start(container)

    async def stop(self, container: str, *, grace: float) -> None:
        """Stop a container, and kill it if it is still running after `grace` seconds."""
        try:
            await self._podman.stop(container, grace=grace)
        except ContainerNotFound:
            if container not in self._records:
                raise

    async def remove(self, container: str) -> None:
        """Remove a container and its record."""
        named = (key for key, record in self._records.items() if record.name == container)
        key = next(named, container)
        self._seen.discard(key)
        self._unsaved.discard(key)
        if self._records.pop(key, None) is not None:
            async with self._writing:
                with suppress(OSError):
                    await asyncio.to_thread((self._folder / key).unlink)
        await self._keeper.make_room()
        await self._podman.remove(container)

    async def list(self) -> Sequence[ContainerInfo]:
        """Return podman's containers, and the recorded containers that podman no longer has."""
        # A container that is recorded during the request may be missing from podman's response.
        recorded = set(self._records)
        with self._keeper.watching():
            found = await self._podman.list()
        for info in found:
            await self._observe(info)
        lost = recorded - {info.id for info in found}
        return [*found, *(self._lost(key) for key in sorted(lost) if key in self._records)]

    async def inspect(self, container: str) -> ContainerInfo:
        """Return the status of a container. A container that podman no longer has is found only by ID."""
        try:
            with self._keeper.watching():
                info = await self._podman.inspect(container)
        except ContainerNotFound:
            if container not in self._records:
                raise
            return self._lost(container)
        await self._observe(info)
        return info

    async def update(self, container: str, limits: ResourceLimits) -> None:
        """Change a container's cgroup limits."""
        await self._podman.update(container, limits)

    def events(self) -> AsyncIterator[ContainerEvent]:
        """Yield podman's container events."""
        return self._podman.events()

    async def stats(self) -> Sequence[ContainerStats]:
        """Return the resource usage of each running container."""
        return await self._podman.stats()

    async def writable_layer_sizes(self) -> Mapping[str, int]:
        """Return the size in bytes of each container's writable layer, by container ID."""
        return await self._podman.writable_layer_sizes()

    async def remove_unused_volumes(self) -> None:
        """Remove anonymous volumes that no container uses."""
        await self._podman.remove_unused_volumes()

    async def _observe(self, info: ContainerInfo) -> None:
        """Update the record of a container if it has exited, or if its last write has failed."""
        record = self._records.get(info.id)
        if record is None:
            return
        self._seen.add(info.id)
        if info.phase is ContainerPhase.EXITED and _outcome(info) != _outcome(record):
            if info.exit_code not in ORDINARY_EXIT_CODES:
                self._keeper.suspect(info.image_id)
            await self._save(info)
        elif info.id in self._unsaved:
            await self._save(record)

    def _lost(self, container: str) -> ContainerInfo:
        record = self._records[container]
        if record.phase is not ContainerPhase.EXITED:
            finished_at = float(int(time.time())) if container in self._seen else 0.0
            record = replace(record, phase=ContainerPhase.EXITED, exit_code=KILLED, finished_at=finished_at)
            self._records[container] = record
        return record

    async def _save(self, info: ContainerInfo) -> None:
        record = self._records[info.id] = replace(info, pid=0)
        self._unsaved.discard(info.id)
        async with self._writing:
            try:
                await asyncio.to_thread(write_checked, self._folder / info.id, msgspec.json.encode(record))
            except OSError as error:
                self._unsaved.add(info.id)
                log.warning("cannot record container %s, retrying: %s", info.name, error)


def _outcome(info: ContainerInfo) -> tuple[ContainerPhase, int, bool]:
    return info.phase, info.exit_code, info.oom_killed


def _read_records(folder: Path, problems: Problems) -> dict[str, ContainerInfo]:
    records = {}
    for path in folder.glob("*"):
        try:
            record = msgspec.json.decode(read_checked(path), type=ContainerInfo)
        except OSError as error:
            log.warning("cannot read the container record %s: %s", path, error.strerror)
            continue
        except (DamagedFile, msgspec.DecodeError):
            record = None
        if record is not None and record.id == path.name:
            records[record.id] = record
            continue
        with suppress(OSError):
            path.unlink()
        # A name with a leading dot belongs to a write that a power cut has interrupted.
        if not path.name.startswith("."):
            problems.repaired(
                "ContainerRecordDamaged",
                f"Removed the damaged record of container {path.name[:12]}. Its restart count may be reset.",
            )
    return records
