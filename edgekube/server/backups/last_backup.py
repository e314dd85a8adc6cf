"""Keeps the last backup in a volume's status consistent with the files at the destination.

A backup can vanish without a change of its volume. For example, the owner removes it or deletes its files, or
a restore of the server brings back an earlier status.
"""

import logging
from contextlib import suppress

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.errors import Conflict, NotFound
from edgekube.api.resource import Key, key_of
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.clock import format_time
from edgekube.server.backups.destination import Repositories
from edgekube.server.backups.volume_schedule import if_unchanged

log = logging.getLogger(__name__)

MAX_ATTEMPTS = 5


async def confirm_last_backup(
    writer: ObjectWriter[LocalVolume], name: str, *, repositories: Repositories
) -> None:
    """Replace a last backup that has vanished with the newest remaining one, or with none.

    The volume's schedule counts from the last backup, so it then requests a new one if that is due.

    Raises:
        StatusError: The destination is unavailable, or the status cannot be written. Nothing has changed.
    """
    for _ in range(MAX_ATTEMPTS):
        # The volume is read before the files, so a backup that is recorded meanwhile causes a conflict.
        volume = await writer.get_live(Key("", name))
        if volume is None or not (changes := await _corrections(volume, repositories)):
            return
        with suppress(Conflict, NotFound):
            patch = if_unchanged(volume, status={"backup": changes})
            await writer.patch(key_of(volume), patch, subresource="status")
            log.warning("the last backup of the volume %s is no longer at %s", name, repositories.files.url)
            return
    raise Conflict(f"the last backup of the volume {name} is missing, but its status keeps changing")


async def _corrections(volume: LocalVolume, repositories: Repositories) -> dict[str, str | None]:
    """Return a merge patch for `status.backup`, which is empty if its backup exists."""
    status = volume.status.backup
    # The volume's schedule resets the status of another destination.
    if status is None or not status.id or status.destination != repositories.files.url:
        return {}
    repository = repositories.of(volume.metadata.name)
    records = await repository.records()
    snapshots = await repository.names("snapshots")
    remaining = [each for each in records if each.snapshot in snapshots]
    if any(each.snapshot == status.id for each in remaining):
        return {}
    # A disk that was unmounted in the meantime also has no files.
    await repositories.require_prepared()
    if remaining:
        newest = remaining[-1]
        return {
            "id": newest.snapshot,
            "time": format_time(newest.data_time),
            "recordedAt": format_time(newest.time),
        }
    if records:
        # A record without its snapshot is damage, which stays reported.
        return dict.fromkeys(("id", "time", "recordedAt"))
    return dict.fromkeys(("id", "time", "recordedAt", "damage"))
