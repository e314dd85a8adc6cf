"""Records a standby's promise not to take over a volume whose primary has booted without the server.

The server may have decided on a failover while both nodes were offline. Its proof that the primary is off
became false when the primary booted. The standby therefore reports its promise, and refuses a promotion until
the server has released it. After that, the server requires a proof that is newer than the boot.

A promise is an empty file in the volume's private directory, whose name contains the primary's boot ID. It
needs no free block on a full disk, and has no content that a power cut could damage.
"""

from collections.abc import Collection
from contextlib import suppress
from functools import partial
from pathlib import Path

from edgekube.agent.kubelet.local_volumes.base import VolumeHandle
from edgekube.agent.kubelet.volumes.base import VolumeError, on_disk
from edgekube.api.edge.local_volumes import LocalVolumeSpec
from edgekube.lib.aio import DaemonThreads
from edgekube.lib.filesystem.files import sync_folder

PREFIX = "promise-"


def standbys_of(spec: LocalVolumeSpec) -> tuple[str, ...]:
    """Return the names of the nodes whose promises a primary needs."""
    return tuple(each.node for each in spec.placements if each.role == "Standby")


def plan_refusal(spec: LocalVolumeSpec, standbys: Collection[str]) -> str:
    """Return why no promise may be given, or "" if it may. Both nodes check their own version of the spec.

    Args:
        standbys: The nodes from which the primary requests a promise.
    """
    if spec.handover:
        return "the volume is moving to another node"
    if spec.fencing and not spec.fencing.has_unfenced_pods:
        # These pods need the server anyway, and a promise would prevent their automatic failover.
        return "the volume's pods stop when offline, so it can fail over at any time"
    if unknown := sorted(set(standbys_of(spec)).difference(standbys)):
        return f"the primary has no record of the standby node {unknown[0]}"
    return ""


async def give_promise(handle: VolumeHandle, boot_id: str, *, standbys: Collection[str]) -> None:
    """Durably record a promise to the primary of the current epoch.

    Raises:
        VolumeError: The standby refuses the promise, or its disk does not respond.
        OSError: The promise cannot be recorded.
    """
    if refusal := plan_refusal(handle.volume.spec, standbys):
        raise VolumeError(refusal)
    folder = handle.private_dir
    await on_disk(DaemonThreads(limit=1), folder, partial(_record, folder, boot_id))
    handle.request_check()


def binding_promise(private_dir: Path, released: Collection[str]) -> str:
    """Delete the released promises, and return a remaining one, or "" if there is none. This call blocks."""
    for file in _files(private_dir):
        if (boot_id := file.name.removeprefix(PREFIX)) not in released:
            return boot_id
        file.unlink(missing_ok=True)
        sync_folder(private_dir)
    return ""


def _record(private_dir: Path, boot_id: str) -> None:
    """Record a promise. It replaces that for an earlier boot, whose pods have stopped."""
    file = private_dir / f"{PREFIX}{boot_id}"
    if earlier := _files(private_dir):
        earlier[0].rename(file)
    else:
        file.touch()
    sync_folder(private_dir)


def _files(private_dir: Path) -> list[Path]:
    with suppress(FileNotFoundError, NotADirectoryError):
        return [each for each in private_dir.iterdir() if each.name.startswith(PREFIX)]
    return []
