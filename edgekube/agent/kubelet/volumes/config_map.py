"""Build the files of configMap volumes."""

from edgekube.agent.kubelet.env.environment import config_map_data
from edgekube.agent.kubelet.volumes.base import ProjectedFiles, VolumeContext, VolumeError, select_files
from edgekube.api.resource import Key
from edgekube.api.types import core_v1


async def fill(context: VolumeContext, volume: core_v1.Volume) -> ProjectedFiles:
    """Return the files of a configMap volume.

    Raises:
        VolumeError: A required ConfigMap or key does not exist.
    """
    source = volume.config_map
    assert source is not None
    return config_map_files(
        context, source.name, source.items, mode=source.default_mode, optional=bool(source.optional)
    )


def config_map_files(
    context: VolumeContext,
    name: str,
    items: tuple[core_v1.KeyToPath, ...],
    *,
    mode: int | None,
    optional: bool,
) -> ProjectedFiles:
    """Return the selected entries of a ConfigMap as files.

    Args:
        name: The name of a ConfigMap in the pod's namespace.
        items: The keys to select and their file paths. If empty, all keys are selected.
        mode: The default file mode. None means 0644.
        optional: Whether to ignore a missing ConfigMap or key.

    Raises:
        VolumeError: A required ConfigMap or key does not exist, or the files are too large.
    """
    config_map = context.config_map(Key(context.namespace, name))
    if config_map is None:
        if optional:
            return ProjectedFiles({})
        raise VolumeError(f'configmap "{name}" not found')
    return ProjectedFiles(
        context.budget.spend(
            select_files(config_map_data(config_map), items, mode, what="configmap", optional=optional)
        )
    )
