"""Moves the backups to a new master key after a theft.

restic cannot change the key that encrypts a repository's data, and a node that had a password knows that key.
The server therefore creates new repositories in a subdirectory of the destination:

1. `edgekube backup new-key` revokes the backup key in the configuration, which pauses all backups.
2. A CA rotation gives all servers a new backup key.
3. The leader copies the backups of the volumes into the subdirectory of that key.
4. One write of the configuration selects the subdirectory and ends the pause.

Step 3 deletes no backup and can be repeated. It also marks the old directory as revoked, because a restore of
the server can bring back the old configuration.
"""

import re

from msgspec.structs import replace

from edgekube.api.edge.backups import BackupConfiguration
from edgekube.server.backups.destination import (
    KEY_DIRECTORIES,
    KEY_DIRECTORY,
    REVOKED,
    Repositories,
    key_id,
    locate,
    master_key,
    subdirectory,
)
from edgekube.server.backups.rclone import run_rclone
from edgekube.server.backups.retention import longest_retention, save_retention
from edgekube.server.backups.settings import BackupError

PAUSED = "backups are paused until their key has been replaced"


async def is_pending(repositories: Repositories, configuration: BackupConfiguration) -> bool:
    """Return whether these repositories must receive no more backups."""
    return bool(configuration.revoked_key or await repositories.files.names(REVOKED))


async def move_backups(
    old: Repositories, configuration: BackupConfiguration, *, key: str
) -> BackupConfiguration:
    """Prepare the repositories of the backup key `key`, and return the configuration that selects them.

    Raises:
        BackupError: That key is revoked too, or the destination has failed.
    """
    revoked = await old.files.names(REVOKED)
    if key_id(key) in {configuration.revoked_key, *revoked} or (revoked and await old.accepts(key)):
        raise BackupError(f"{PAUSED}. Unless a CA rotation is in progress, run: sudo edgekube backup new-key")
    if key == configuration.key:
        return replace(configuration, revoked_key="")  # The owner has configured an empty destination.
    if configuration.revoked_key:
        await old.files.write(f"{REVOKED}/{configuration.revoked_key}", b"\n")
    base = replace(configuration.destination, url=re.sub(f"/{KEY_DIRECTORY}/*$", "", old.files.url))
    uncopied = 0
    async with run_rclone(base) as files:
        # A complete directory takes no more copies, because the thief may have added to the old one since.
        if not (name := await locate(files, key)):
            name = f"key-{key_id(key)}"
            await files.write(f"{name}/created", b"\n")
            async with run_rclone(subdirectory(base, name)) as new_files:
                uncopied = await _copy_volumes(old, Repositories(new_files, key))
                retention = await longest_retention(old.files, configuration.retention)
                await save_retention(new_files, replace(configuration, retention=retention))
            await files.write(f"{KEY_DIRECTORIES}/{name}", str(uncopied).encode())
            await files.sync()
        elif (saved := await files.read(f"{KEY_DIRECTORIES}/{name}", limit=9)).isdigit():
            uncopied = int(saved)
        return replace(
            configuration,
            destination=subdirectory(base, name),
            key=await master_key(files, key, directory=f"{name}/"),
            revoked_key="",
            earlier_url=old.files.url,
            uncopied_backups=uncopied,
        )


async def _copy_volumes(old: Repositories, new: Repositories) -> int:
    """Copy the backups of all volumes, and return the number of those that cannot be read."""
    await new.prepare()
    done = {(each.volume, each.number) for each in await new.records()}
    uncopied = 0
    for record in await old.records():
        if record.volume and (record.volume, record.number) not in done:
            try:
                await new.of(record.volume).copy(old.of(record.volume), record)
            except BackupError:
                # An outage causes a retry. A repository that a thief has damaged must not block the change.
                await old.require_prepared()
                await new.files.check_writable()
                uncopied += 1
    return uncopied
