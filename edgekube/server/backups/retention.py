"""Keeps the owner's last retention and size limit at the destination.

A restore of the server brings back earlier settings, which must not delete backups that the owner has since
chosen to keep. The saved values can only prevent a deletion, so they need no authentication.
"""

import msgspec
from msgspec.structs import asdict

from edgekube.api.edge.backups import BackupConfiguration, Retention
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.server.backups.rclone import Rclone
from edgekube.server.backups.settings import BackupError

FOLDER = "settings"
FILE = "retention.json"


class _Saved(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    retention: Retention
    max_size_bytes: int


async def save_retention(files: Rclone, configuration: BackupConfiguration) -> None:
    """Record the values that the owner has configured."""
    saved = _Saved(retention=configuration.retention, max_size_bytes=configuration.max_size_bytes)
    await files.write(f"{FOLDER}/{FILE}", msgspec.json.encode(saved))
    await files.sync()


async def longest_retention(files: Rclone, retention: Retention) -> Retention:
    """Return a retention that keeps everything that `retention` or the saved one keeps."""
    if (saved := await _load(files)) is None:
        return retention
    counts = asdict(saved.retention)
    return Retention(**{name: max(count, counts[name]) for name, count in asdict(retention).items()})


async def was_limit_raised(files: Rclone, limit: int) -> bool:
    """Return whether the owner's last size limit is higher than this one."""
    saved = await _load(files)
    return saved is not None and saved.max_size_bytes > limit


async def _load(files: Rclone) -> _Saved | None:
    if FILE not in await files.names(FOLDER):
        return None
    try:
        return decode_json(await files.read(f"{FOLDER}/{FILE}"), _Saved)
    except MalformedData as error:
        raise BackupError(
            f"{files.url}/{FOLDER}/{FILE} is damaged. Set the retention with `edgekube backup configure`"
        ) from error
