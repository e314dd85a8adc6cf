"""projected volumes: several sources in one folder, among them rotating ServiceAccount tokens and certificates."""

import asyncio
import math

from edgekube.api.edge.cron_pods import is_offline_run
from edgekube.api.helpers.selectors import matches
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.clock import parse_time
from edgekube.lib.time_budget import TimeBudget
from edgekube.node.common.pod_folder import PodFolder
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
    budget = TimeBudget()
    for number, source in enumerate(volume.projected.sources):
        await budget.checkpoint()  # Each source may decode a megabyte.
        if source.pod_certificate is not None:
            filled = await _certificate(context, (volume.name, number), source.pod_certificate, mode=mode)
        else:
            filled = await _source(context, volume.name, source, mode=mode)
        files |= filled.files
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
    if source.cluster_trust_bundle is not None:
        return _trust_bundle(context, source.cluster_trust_bundle, mode=mode)
    return ProjectedFiles({})


def _access(context: VolumeContext, mode: int | None) -> tuple[int, int]:
    """Return mode and owner of a credential: it is for the pod's user or group as far as they are known (KEP-2451)."""
    narrow = context.fs_group is not None or context.user is not None
    return 0o600 if narrow else DEFAULT_MODE if mode is None else mode, context.user or 0


def _trust_bundle(
    context: VolumeContext, source: core_v1.ClusterTrustBundleProjection, *, mode: int | None
) -> ProjectedFiles:
    known = context.cache.trust_bundles
    if source.name:
        chosen = [*filter(None, [known.get(Key("", source.name))])]
    else:
        signed = (each for each in known if each.signer_name == source.signer_name)
        chosen = [each for each in signed if matches(source.label_selector, each.metadata.labels)]
    if not chosen and not source.optional:
        raise VolumeError(f'no ClusterTrustBundle matches "{source.name or source.signer_name}"')
    pem = "".join(sorted({anchor for each in chosen for anchor in each.anchors}))
    return ProjectedFiles(
        context.budget.spend({source.path: VolumeFile(pem.encode(), *_access(context, mode))})
    )


async def _certificate(
    context: VolumeContext,
    place: tuple[str, int],
    source: core_v1.PodCertificateProjection,
    *,
    mode: int | None,
) -> ProjectedFiles:
    held = await context.certificates.get(context.pod, place, key_type=source.key_type)
    texts = {
        source.credential_bundle_path: held.key + held.chain,
        source.key_path: held.key,
        source.certificate_chain_path: held.chain,
    }
    # What an earlier agent wrote serves until this one has its own.
    files = {
        path: VolumeFile(text.encode() or _known(context, place[0], path), *_access(context, mode))
        for path, text in texts.items()
        if path
    }
    if not all(file.data for file in files.values()):
        raise VolumeError(held.problem)
    return ProjectedFiles(
        context.budget.spend(files), context.now + held.due - asyncio.get_running_loop().time()
    )


async def _token(
    context: VolumeContext, volume: str, source: core_v1.ServiceAccountTokenProjection, *, mode: int | None
) -> ProjectedFiles:
    seconds = source.expiration_seconds or DEFAULT_EXPIRATION
    bits, owner = _access(context, mode)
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
    """Return the file that is in the volume; empty when there is none."""
    try:
        return (PodFolder(context.folder).volume(volume) / path).read_bytes()
    except OSError:
        return b""
