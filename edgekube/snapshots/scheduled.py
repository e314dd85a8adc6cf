"""Take snapshots on a cron schedule, and keep the newest ones in the server's data directory."""

import asyncio
import logging
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import msgspec

from edgekube.api import cron
from edgekube.api.errors import BadRequest
from edgekube.apiserver.base.user import User
from edgekube.lib.clock import format_time
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.security.secrets_encryption import forbid_unless_admin
from edgekube.store.base import StoreError

log = logging.getLogger(__name__)

CHECK_SECONDS = 60.0
"""The maximum time to sleep, because the clock can be changed at any time.

This is also the delay after a failure.
"""
NAME = re.compile(r"snapshot-(\d+)-\d{8}T\d{6}Z")
"""Matches the name of a snapshot file.

Files are ordered by the sequence number, so that a wrong clock cannot cause the newest one to be deleted
first.
"""


class _PruneRequest(msgspec.Struct):
    retention: Annotated[int, msgspec.Meta(ge=0)] | None = None


class ScheduledSnapshots:
    """Takes scheduled snapshots and deletes the oldest ones.

    Args:
        take: A function that returns a new snapshot.
        folder: The directory in which snapshots are saved.
        retention: The number of snapshots to keep.
    """

    def __init__(self, take: Callable[[], Awaitable[bytes]], folder: Path, *, retention: int) -> None:
        self._take = take
        self._folder = folder
        self._retention = retention

    async def run(self, schedule: str) -> None:
        """Take snapshots on a cron schedule until canceled.

        If a scheduled time passed while the server was off, a snapshot is taken immediately.
        """
        times = cron.parse(schedule)
        last = max((file.stat().st_mtime for file in self._files().values()), default=time.time())
        while (due := times.next(last := min(last, now := time.time()))) is not None:
            if due > now:
                await asyncio.sleep(min(due - now, CHECK_SECONDS))
                continue
            try:
                await self.save(datetime.fromtimestamp(now, UTC))
                last = now
            except (StoreError, OSError) as error:
                log.warning("the scheduled snapshot failed: %s", error)
                await asyncio.sleep(CHECK_SECONDS)

    async def save(self, now: datetime) -> None:
        """Save a new snapshot, and then delete the oldest ones beyond the retention limit.

        Raises:
            StoreError: The snapshot cannot be taken.
            OSError: The snapshot cannot be written.
        """
        file = self._folder / f"snapshot-{max(self._files(), default=0) + 1}-{now:%Y%m%dT%H%M%SZ}"
        await asyncio.to_thread(write_atomic, file, await self._take())
        log.info("saved %s", file)
        self._prune(self._retention)

    async def handle_list(
        self, _body: bytes, _headers: Mapping[str, str], user: User | None
    ) -> tuple[int, str, bytes]:
        """Handle an administrator's request to list the scheduled snapshots, oldest first.

        Args:
            user: The authenticated user, or None for an anonymous request.
        """
        if refused := forbid_unless_admin(user):
            return refused
        entries = [
            {
                "name": file.name,
                "location": str(file),
                "size": file.stat().st_size,
                "created": format_time(datetime.fromisoformat(file.name.rpartition("-")[2])),
            }
            for file in self._files().values()
        ]
        return 200, "application/json", msgspec.json.encode({"snapshots": entries})

    async def handle_prune(
        self, body: bytes, _headers: Mapping[str, str], user: User | None
    ) -> tuple[int, str, bytes]:
        """Handle an administrator's request to delete the oldest scheduled snapshots.

        Args:
            body: A JSON object whose optional `retention` field is the number of snapshots to keep. Without
                that field, the configured retention applies.
            user: The authenticated user, or None for an anonymous request.

        Raises:
            BadRequest: The request body is malformed.
        """
        if refused := forbid_unless_admin(user):
            return refused
        try:
            retention = decode_json(body, _PruneRequest).retention
        except MalformedData as error:
            raise BadRequest(str(error)) from error
        deleted = self._prune(self._retention if retention is None else retention)
        return 200, "application/json", msgspec.json.encode({"deleted": deleted})

    def _prune(self, retention: int) -> list[str]:
        surplus = list(reversed(self._files().values()))[retention:]
        for file in surplus:
            file.unlink()
        return [file.name for file in surplus]

    def _files(self) -> dict[int, Path]:
        return dict(
            sorted(
                (int(match[1]), file)
                for file in self._folder.glob("*")
                if (match := NAME.fullmatch(file.name))
            )
        )
