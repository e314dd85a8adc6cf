"""projected volumes: several sources in one folder, among them rotating ServiceAccount tokens."""

import asyncio
import math

from edgekube.api.types import core_v1
from edgekube.control.cron_pods import is_offline_run
from edgekube.node.clock import parse_time
from edgekube.node.pod_folder import PodFolder
from edgekube.node.volumes.base import DEFAULT_MODE, ProjectedFiles, VolumeContext, VolumeError, VolumeFile
from edgekube.node.volumes.config_map import config_map_files
from edgekube.node.volumes.downward import downward_files
from edgekube.node.volumes.secret import secret_files
from edgekube.transport.base import Disconnected

DEFAULT_EXPIRATION = 3600
ROTATE_AT = 0.8
"""Part of a token's life after which it is replaced (kubelet's token manager)."""
OFFLINE_RETRY = 15.0
"""Seconds after which the master is asked again for a token."""


async def fill(context: VolumeContext, volume: core_v1.Volume) -> ProjectedFiles:
    """Return the files of all sources; raises VolumeError."""
    assert volume.projected is not None
    mode = volume.projected.default_mode
    files: dict[str, VolumeFile] = {}
    refresh_at = math.inf
    for source in volume.projected.sources:
        filled = await _source(context, volume.name, source, mode=mode)
        files |= filled.files
        await asyncio.sleep(0)  # Each may decode a megabyte.
        refresh_at = min(refresh_at, filled.refresh_at)
    return ProjectedFiles(files, refresh_at)


async def _source(
    context: VolumeContext, volume: str, source: core_v1.VolumeProjection, *, mode: int | None
) -> ProjectedFiles:
    if (config_map := source.config_map) is not None:
        return config_map_files(
            context, config_map.name, config_map.items, mode=mode, optional=bool(config_map.optional)
        )
    if (secret := source.secret) is not None:
        return secret_files(context, secret.name, secret.items, mode=mode, optional=bool(secret.optional))
    if source.downward_api is not None:
        return downward_files(context, source.downward_api.items, mode=mode)
    if source.service_account_token is not None:
        return await _token(context, volume, source.service_account_token, mode=mode)
    if source == core_v1.VolumeProjection():
        return ProjectedFiles({})
    raise VolumeError("projected volume source is not supported")


async def _token(
    context: VolumeContext, volume: str, source: core_v1.ServiceAccountTokenProjection, *, mode: int | None
) -> ProjectedFiles:
    seconds = source.expiration_seconds or DEFAULT_EXPIRATION
    # Read by a process that may not be root: by its user or group as far as they are known (KEP-2451).
    narrow = context.fs_group is not None or context.user is not None
    bits, owner = 0o600 if narrow else DEFAULT_MODE if mode is None else mode, context.user or 0
    try:
        token, expiry = await context.token(source.audience, seconds)
    except Disconnected as error:
        if not context.resumed and not is_offline_run(context.pod):
            raise VolumeError(f"failed to fetch token: {error}") from error
        # A node that starts without its master starts its pods; whom the token is for is away too.
        known = _known(context, volume, source.path)
        return ProjectedFiles(
            {source.path: VolumeFile(known, bits, owner)} if known else {}, context.now + OFFLINE_RETRY
        )
    left = parse_time(expiry) - context.now
    # A board without a clock of its own may think that the token is long over, or good for years.
    life = left if 0 < left <= 2 * seconds else seconds
    return ProjectedFiles(
        {source.path: VolumeFile(token.encode(), bits, owner)}, context.now + max(life * ROTATE_AT, 10.0)
    )


def _known(context: VolumeContext, volume: str, path: str) -> bytes:
    """Return the token that is in the volume; empty when there is none."""
    try:
        return (PodFolder(context.folder).volume(volume) / path).read_bytes()
    except OSError:
        return b""
