"""Checks that the last backup in a volume's status is still at the destination.

The result is only reported. Files can be absent for a while, for example while the owner copies them to a new
disk, and a backup that started then would create a second repository in the same directory.
"""

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.lib.clock import parse_time
from edgekube.server.backups.destination import Repositories


async def is_missing(volume: LocalVolume, repositories: Repositories) -> bool:
    """Return whether the destination has neither the last backup of a volume in use nor a later one.

    Raises:
        BackupError: The destination is unavailable.
    """
    status = volume.status.backup
    # The volume's schedule resets the status of another destination.
    if status is None or not status.id or status.destination != repositories.files.url:
        return False
    if volume.spec.retention:
        return False
    repository = repositories.of(volume.metadata.name)
    records = await repository.records()
    snapshots = await repository.names("snapshots")
    # After a restore of the server, the status can name a backup that the retention has deleted since.
    recorded_at = parse_time(status.recorded_at)
    if any(
        each.snapshot in snapshots and (each.snapshot == status.id or each.time > recorded_at)
        for each in records
    ):
        return False
    # A disk that was unmounted in the meantime also has no files.
    await repositories.require_prepared()
    return True
