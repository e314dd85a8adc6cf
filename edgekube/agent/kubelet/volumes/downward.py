"""Build the files of downwardAPI volumes."""

from edgekube.agent.kubelet.env.downward import UnknownField, field_value, resource_value
from edgekube.agent.kubelet.volumes.base import (
    DEFAULT_MODE,
    ProjectedFiles,
    VolumeContext,
    VolumeError,
    VolumeFile,
)
from edgekube.api.types import core_v1


async def fill(context: VolumeContext, volume: core_v1.Volume) -> ProjectedFiles:
    """Return the files of a downwardAPI volume.

    Raises:
        VolumeError: An item refers to an unknown field.
    """
    assert volume.downward_api is not None
    return downward_files(context, volume.downward_api.items, mode=volume.downward_api.default_mode)


def downward_files(
    context: VolumeContext, items: tuple[core_v1.DownwardAPIVolumeFile, ...], *, mode: int | None
) -> ProjectedFiles:
    """Return one file for each downward API item.

    Args:
        mode: The default file mode. None means 0644.

    Raises:
        VolumeError: An item refers to an unknown field, or the files are too large.
    """
    default = DEFAULT_MODE if mode is None else mode
    files: dict[str, VolumeFile] = {}
    try:
        for item in items:
            file = VolumeFile(_text(context, item).encode(), default if item.mode is None else item.mode)
            files |= context.budget.spend({item.path: file})
    except UnknownField as error:
        raise VolumeError(str(error)) from error
    return ProjectedFiles(files)


def _text(context: VolumeContext, item: core_v1.DownwardAPIVolumeFile) -> str:
    if item.field_ref is not None:
        return field_value(context.pod, item.field_ref.field_path, context.placement)
    if item.resource_field_ref is not None:
        return resource_value(context.pod, item.resource_field_ref, context.placement)
    raise VolumeError(f"downwardAPI item {item.path} has neither fieldRef nor resourceFieldRef")
