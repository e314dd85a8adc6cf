"""Remembers the containers that podman no longer has, such as those from before a reboot.

The kubelet derives restart counts, last states and the location of logs from dead containers. It also relies
on them to never run a finished container again. Each container therefore has a small record on the disk,
which is written before it starts and after it exits. A record does not contain the container's environment.

All records share one file. The changes that arrive during a write are combined into the next one, so ten pods
that start or stop together do not wait for ten fsync calls.
"""

import asyncio
import logging
import signal
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from edgekube.host.runtime.base import (
    LOG_PATH_LABEL,
    POD_UID_LABEL,
    ContainerEvent,
    ContainerInfo,
    ContainerNotFound,
    ContainerPhase,
    ContainerStats,
    RuntimeUnavailable,
)
from edgekube.host.runtime.podman.containers import PodmanContainers
from edgekube.host.runtime.podman.private_files.keeper import ImageKeeper
from edgekube.host.runtime.podman.symptoms import FinishedRun
from edgekube.host.runtime.spec import ContainerSpec, ResourceLimits
from edgekube.lib.aio import SharedCall
from edgekube.lib.filesystem.key_value_log import KeyValueLog
from edgekube.lib.problems import Problems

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
        self, podman: PodmanContainers, file: Path, *, keeper: ImageKeeper, problems: Problems
    ) -> None:
        self._podman = podman
        self._file = KeyValueLog(file, ContainerInfo)
        self._keeper = keeper
        self._records = _read_records(self._file, problems)
        self._seen: set[str] = set()
        self._created: dict[str, ContainerInfo] = {}
        """The future record of each container that this object has created but not started, by ID."""
        self._unsaved: dict[str, ContainerInfo | None] = {}
        """The records that are not durable yet, by ID. None stands for a removed record."""
        self._save = SharedCall(self._write_unsaved)

    async def create(self, spec: ContainerSpec) -> str:
        """Create a container and return its ID."""
        if spec.image_id in self._keeper.damaged:
            raise RuntimeUnavailable(f'the image "{spec.image}" is damaged and is being replaced')
        with self._keeper.watching(spec.image_id):
            container = await self._podman.create(spec)
        self._created[container] = ContainerInfo(
            id=container,
            name=spec.name,
            image=spec.image,
            image_id=spec.image_id,
            phase=ContainerPhase.CREATED,
            labels=spec.labels,
            created_at=time.time(),
        )
        return container

    async def start(self, container: str) -> None:
        """Record a container durably, and then start it."""
        info = self._created.pop(container, None) or await self._podman.inspect(container)
        if info.id not in self._records and POD_UID_LABEL in info.labels:
            self._seen.add(info.id)
            self._record(replace(info, started_at=info.started_at or float(int(time.time()))))
        with self._keeper.watching(info.image_id):
            # Podman prepares the container while the disk writes the record.
            await self._podman.start(container, before_run=partial(self._wait_until_saved, info.id))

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
        self._created.pop(key, None)
        if self._records.pop(key, None) is not None:
            # This waits for the next write. If the record returns after a crash, it is removed again.
            self._unsaved[key] = None
        await self._keeper.make_room()
        await self._podman.remove(container)

    async def list(self) -> Sequence[ContainerInfo]:
        """Return podman's containers, and the recorded containers that podman no longer has."""
        # A container that is recorded during the request may be missing from podman's response.
        recorded = set(self._records)
        with self._keeper.watching():
            found = await self._podman.list()
        for info in found:
            self._observe(info)
        await self.flush()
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
        self._observe(info)
        await self._wait_until_saved(info.id)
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

    async def flush(self) -> None:
        """Write all changed records to both files. A failure is logged, and the next call tries again."""
        if self._unsaved or self._file.has_outdated_copy:
            await self._save()

    def _observe(self, info: ContainerInfo) -> None:
        """Update the record of a container if it has exited."""
        record = self._records.get(info.id)
        if record is None:
            return
        self._seen.add(info.id)
        if info.phase is ContainerPhase.EXITED and _outcome(info) != _outcome(record):
            run = FinishedRun(
                run_seconds=max(info.finished_at - info.started_at, 0.0) if info.started_at else 0.0,
                exit_code=info.exit_code,
                log_path=info.labels.get(LOG_PATH_LABEL, ""),
            )
            self._keeper.record_exit(info.image_id, run, has_failed=info.exit_code not in ORDINARY_EXIT_CODES)
            self._record(info)

    def _lost(self, container: str) -> ContainerInfo:
        record = self._records[container]
        if record.phase is not ContainerPhase.EXITED:
            finished_at = float(int(time.time())) if container in self._seen else 0.0
            record = replace(record, phase=ContainerPhase.EXITED, exit_code=KILLED, finished_at=finished_at)
            self._records[container] = record
        return record

    def _record(self, info: ContainerInfo) -> None:
        self._records[info.id] = self._unsaved[info.id] = replace(info, pid=0)

    async def _wait_until_saved(self, container: str) -> None:
        """Wait until a container's record is durable, or until an attempt to write it has failed."""
        if container in self._unsaved:
            await self._save()

    async def _write_unsaved(self) -> None:
        batch = dict(self._unsaved)
        try:
            if batch:
                await asyncio.to_thread(self._file.append, batch)
            elif self._file.has_outdated_copy:
                await asyncio.to_thread(self._file.update_copy)
        except OSError as error:
            log.warning("cannot write the records of containers, retrying: %s", error)
        else:
            self._unsaved = {
                key: record
                for key, record in self._unsaved.items()
                if key not in batch or batch[key] != record
            }


def _outcome(info: ContainerInfo) -> tuple[ContainerPhase, int, bool]:
    return info.phase, info.exit_code, info.oom_killed


def _read_records(file: KeyValueLog[ContainerInfo], problems: Problems) -> dict[str, ContainerInfo]:
    found = file.load()
    if found.needed_copy:
        problems.repaired("FileRepaired", f"Restored the damaged file {file.path} from its other copy")
    if found.has_gap:
        problems.repaired(
            "ContainerRecordDamaged",
            f"Removed the damaged records of containers from {file.path}. Restart counts may be reset.",
        )
    return dict(found.values)
