"""Build the files of configMap, secret and projected volumes.

A projected volume combines several sources in one directory. The sources include ServiceAccount tokens and
certificates, which are rotated before they expire.
"""

import asyncio
import math

from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.env.environment import config_map_data, secret_data
from edgekube.agent.kubelet.volumes.base import (
    DEFAULT_MODE,
    ProjectedFiles,
    VolumeContext,
    VolumeError,
    VolumeFile,
    select_files,
)
from edgekube.agent.kubelet.volumes.downward import downward_files
from edgekube.api.edge.cron_pods import is_offline_run
from edgekube.api.helpers.selectors import matches
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.clock import parse_time
from edgekube.lib.time_budget import TimeBudget
from edgekube.protocol.base import Disconnected

DEFAULT_EXPIRATION_SECONDS = 3600
ROTATE_AT = 0.8
"""The fraction of a token's lifetime after which it is replaced, as in the kubelet's token manager."""
OFFLINE_RETRY_SECONDS = 15.0
"""The delay before a token is requested again while the server is unreachable."""
PLACEHOLDER_TOKEN = b"no-token-while-the-node-is-offline"
"""The content of a token file until the server issues a token.

Tokens are stored only in memory, so a reboot loses them. client-go cannot create a client if the file is
missing or empty, and some programs, such as Traefik, then keep running without one. A client that exists
reads the file again every minute.
"""


async def fill(context: VolumeContext, volume: core_v1.Volume) -> ProjectedFiles:
    """Return the files of all sources of a projected volume.

    Raises:
        VolumeError: A required source is not available.
    """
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
    if (projection := source.config_map or source.secret) is not None:
        return _object_files(context, projection, mode=mode)
    if source.downward_api is not None:
        return downward_files(context, source.downward_api.items, mode=mode)
    if source.service_account_token is not None:
        return await _token(context, volume, source.service_account_token, mode=mode)
    if source.cluster_trust_bundle is not None:
        return _trust_bundle(context, source.cluster_trust_bundle, mode=mode)
    return ProjectedFiles({})


def _credential_permissions(context: VolumeContext, mode: int | None) -> tuple[int, int]:
    """Return the file mode and owner UID for a projected credential, such as a token.

    If the pod's user or fsGroup is known, only that user or group gets access (KEP-2451).
    """
    restricted = context.fs_group is not None or context.user is not None
    return 0o600 if restricted else DEFAULT_MODE if mode is None else mode, context.user or 0


def _trust_bundle(
    context: VolumeContext, source: core_v1.ClusterTrustBundleProjection, *, mode: int | None
) -> ProjectedFiles:
    bundles = context.cache.trust_bundles
    if source.name:
        chosen = [*filter(None, [bundles.get(Key("", source.name))])]
    else:
        signed = (each for each in bundles if each.signer_name == source.signer_name)
        chosen = [each for each in signed if matches(source.label_selector, each.metadata.labels)]
    if not chosen and not source.optional:
        raise VolumeError(f'no ClusterTrustBundle matches "{source.name or source.signer_name}"')
    pem = "".join(sorted({anchor for each in chosen for anchor in each.anchors}))
    return ProjectedFiles(
        context.budget.spend({source.path: VolumeFile(pem.encode(), *_credential_permissions(context, mode))})
    )


async def _certificate(
    context: VolumeContext,
    source_id: tuple[str, int],
    source: core_v1.PodCertificateProjection,
    *,
    mode: int | None,
) -> ProjectedFiles:
    credential = await context.certificates.get(context.pod, source_id, key_type=source.key_type)
    texts = {
        source.credential_bundle_path: credential.key + credential.chain,
        source.key_path: credential.key,
        source.certificate_chain_path: credential.chain,
    }
    # After an agent restart, keep the existing files until a new certificate is issued.
    files = {
        path: VolumeFile(
            text.encode() or _read_existing(context, source_id[0], path),
            *_credential_permissions(context, mode),
        )
        for path, text in texts.items()
        if path
    }
    if not all(file.data for file in files.values()):
        raise VolumeError(credential.problem)
    return ProjectedFiles(
        context.budget.spend(files), context.now + credential.due - asyncio.get_running_loop().time()
    )


async def _token(
    context: VolumeContext, volume: str, source: core_v1.ServiceAccountTokenProjection, *, mode: int | None
) -> ProjectedFiles:
    seconds = source.expiration_seconds or DEFAULT_EXPIRATION_SECONDS
    bits, owner = _credential_permissions(context, mode)
    try:
        token, expiry = await context.token(source.audience, seconds)
    except Disconnected as error:
        if not context.resumed and not is_offline_run(context.pod):
            raise VolumeError(f"failed to fetch token: {error}") from error
        # A node must start its pods even if the server is unreachable. The API server that would accept the
        # token is unreachable too.
        content = _read_existing(context, volume, source.path) or PLACEHOLDER_TOKEN
        return ProjectedFiles(
            {source.path: VolumeFile(content, bits, owner)}, context.now + OFFLINE_RETRY_SECONDS
        )
    remaining_seconds = parse_time(expiry) - context.now
    # On a board without a real-time clock, the token can appear to be long expired or valid for years.
    lifetime_seconds = remaining_seconds if 0 < remaining_seconds <= 2 * seconds else seconds
    return ProjectedFiles(
        {source.path: VolumeFile(token.encode(), bits, owner)},
        context.now + max(lifetime_seconds * ROTATE_AT, 10.0),
    )


def _read_existing(context: VolumeContext, volume: str, path: str) -> bytes:
    """Return the current contents of a file in the volume, or b"" if it cannot be read."""
    try:
        return (PodFolder(context.folder).volume(volume) / path).read_bytes()
    except OSError:
        return b""


async def fill_config_map(context: VolumeContext, volume: core_v1.Volume) -> ProjectedFiles:
    """Return the files of a configMap volume.

    Raises:
        VolumeError: A required ConfigMap or key does not exist.
    """
    source = volume.config_map
    assert source is not None
    projection = core_v1.ConfigMapProjection(name=source.name, items=source.items, optional=source.optional)
    return _object_files(context, projection, mode=source.default_mode)


def _object_files(
    context: VolumeContext,
    source: core_v1.ConfigMapProjection | core_v1.SecretProjection,
    *,
    mode: int | None,
) -> ProjectedFiles:
    """Return the selected entries of a ConfigMap or Secret in the pod's namespace as files.

    Raises:
        VolumeError: A required object or key does not exist, or the files are too large.
    """
    key = Key(context.namespace, source.name)
    if isinstance(source, core_v1.SecretProjection):
        kind = "Secret"
        data = secret_data(secret) if (secret := context.secret(key)) else None
    else:
        kind = "ConfigMap"
        data = config_map_data(config_map) if (config_map := context.config_map(key)) else None
    if data is None:
        if source.optional:
            return ProjectedFiles({})
        raise VolumeError(f'{kind.lower()} "{source.name}" not found', problem_reason=f"{kind}Missing")
    files = select_files(data, source.items, mode, what=kind.lower(), optional=bool(source.optional))
    return ProjectedFiles(context.budget.spend(files))


async def fill_secret(context: VolumeContext, volume: core_v1.Volume) -> ProjectedFiles:
    """Return the files of a secret volume.

    Raises:
        VolumeError: A required Secret or key does not exist.
    """
    source = volume.secret
    assert source is not None
    projection = core_v1.SecretProjection(
        name=source.secret_name, items=source.items, optional=source.optional
    )
    return _object_files(context, projection, mode=source.default_mode)
