"""Build the files of secret volumes."""

from edgekube.agent.kubelet.env.environment import secret_data
from edgekube.agent.kubelet.volumes.base import ProjectedFiles, VolumeContext, VolumeError, select_files
from edgekube.api.resource import Key
from edgekube.api.types import core_v1


async def fill(context: VolumeContext, volume: core_v1.Volume) -> ProjectedFiles:
    """Return the files of a secret volume.

    Raises:
        VolumeError: A required Secret or key does not exist.
    """
    source = volume.secret
    assert source is not None
    return secret_files(
        context, source.secret_name, source.items, mode=source.default_mode, optional=bool(source.optional)
    )


def secret_files(
    context: VolumeContext,
    name: str,
    items: tuple[core_v1.KeyToPath, ...],
    *,
    mode: int | None,
    optional: bool,
) -> ProjectedFiles:
    """Return the selected entries of a Secret as files.

    Args:
        name: The name of a Secret in the pod's namespace.
        items: The keys to select and their file paths. If empty, all keys are selected.
        mode: The default file mode. None means 0644.
        optional: Whether to ignore a missing Secret or key.

    Raises:
        VolumeError: A required Secret or key does not exist, or the files are too large.
    """
    secret = context.secret(Key(context.namespace, name))
    if secret is None:
        if optional:
            return ProjectedFiles({})
        raise VolumeError(f'secret "{name}" not found')
    return ProjectedFiles(
        context.budget.spend(select_files(secret_data(secret), items, mode, what="secret", optional=optional))
    )
