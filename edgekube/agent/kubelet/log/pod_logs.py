"""Store pod logs where log collectors expect them.

The files are in /var/log/pods/<namespace>_<pod>_<uid>/<container>/, because a collector mounts only /var/log.
Symlinks to these files exist in /var/log/containers and in the pod's own directory, which also contains the
pod's Secrets. See "Logging Architecture" in the Kubernetes documentation.

Armbian, DietPi and log2ram keep a small /var/log in memory. On such a node, /var/log/pods and
/var/log/containers are symlinks into the data directory. Bind mounts would not help, because these systems
truncate the files that they find below /var/log, or copy them into memory at boot.
"""

import asyncio
import fcntl
import os
import shutil
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from edgekube.agent.kubelet.common.pod_folder import MAX_FILE_NAME, PodFolder
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.runtime.spec import Mount
from edgekube.lib.filesystem.beneath import remove_tree
from edgekube.lib.filesystem.mounts import is_small_or_in_memory

LINKS = "containers"


async def move_logs_to_disk(config: KubeletConfig) -> None:
    """Replace the log directories with symlinks if /var/log is too small. Raise OSError if that fails."""
    logs = config.pod_logs_dir
    target = config.moved_logs_dir
    if logs and target and _must_move(logs, target):
        await asyncio.to_thread(_move, logs, target)


def _must_move(logs: Path, target: Path) -> bool:
    if logs.is_symlink() or os.path.ismount(logs):
        return False
    return is_small_or_in_memory(logs.parent, unlike=target)


def _move(logs: Path, target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(target, os.O_RDONLY | os.O_CLOEXEC)
    try:
        # Several pods start at once after a boot. The link `logs` comes last, because it marks the end.
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        for folder in (logs.with_name(LINKS), logs):
            _replace_with_link(folder, target.absolute() / folder.name)
    finally:
        os.close(descriptor)


def _replace_with_link(folder: Path, target: Path) -> None:
    if folder.is_symlink() or os.path.ismount(folder):
        return
    target.mkdir(exist_ok=True)
    if folder.is_dir():
        for entry in folder.iterdir():
            # An entry that was moved before is an old copy, which the system has restored at boot.
            if not os.path.lexists(target / entry.name):
                shutil.move(entry, target / entry.name)
        remove_tree(folder)
    folder.symlink_to(target)


def follow_moved_logs(config: KubeletConfig, mount: Mount) -> Mount:
    """Make a subPath start at the moved logs, because their symlinks lead out of the volume."""
    logs = config.pod_logs_dir
    target = config.moved_logs_dir
    if not (logs and target and mount.sub_path) or mount.image or mount.sub_path.startswith("/"):
        return mount
    path = Path(mount.source, mount.sub_path)
    for link in (logs, logs.with_name(LINKS)):
        moved = target.absolute() / link.name
        if path.is_relative_to(link) and link.parent.is_relative_to(mount.source) and _target(link) == moved:
            return replace(mount, source=str(moved), sub_path="/".join(path.relative_to(link).parts))
    return mount


def collector_mounts(config: KubeletConfig, mounts: Iterable[Mount]) -> tuple[Mount, ...]:
    """Return the mount that lets a container follow the symlinks of moved logs, if it has mounted them."""
    logs = config.pod_logs_dir
    target = config.moved_logs_dir
    paths = (Path(each.source, each.sub_path) for each in mounts if not each.image)
    if not (logs and target and any(map(logs.is_relative_to, paths)) and target.is_dir()):
        return ()
    return (Mount(source=str(target.absolute()), target=str(target.absolute()), read_only=True),)


def make_log_folder(logs: Path | None, folder: PodFolder, container: str) -> None:
    """Create the directory for a container's logs.

    Args:
        logs: The root directory of pod logs, or None to store the logs in the pod's directory.
        container: The name of the container.

    Raises:
        OSError: The directory cannot be created.
    """
    log_dir = folder.root / container
    folder.root.mkdir(parents=True, exist_ok=True)
    if logs is not None and not log_dir.is_symlink() and not log_dir.exists():
        log_dir.symlink_to(logs / folder.root.name / container)
    # Create it every time, because many boards keep /var/log in memory.
    log_dir.resolve().mkdir(parents=True, exist_ok=True)


def link_container_log(logs: Path, pod: core_v1.Pod, *, container_id: str, file: Path) -> None:
    """Create the symlink `<pod>_<namespace>_<container>-<id>.log`, which log collectors parse.

    Nothing is written if the symlink is correct.

    Args:
        logs: The root directory of pod logs. The symlink is created in its sibling `containers`.
        file: The container's log file.

    Raises:
        OSError: The symlink cannot be created.
    """
    name = f"{pod.metadata.name}_{pod.metadata.namespace}_{file.parent.name}-{container_id}"
    link = logs.with_name(LINKS) / f"{name[: MAX_FILE_NAME - len('.log')]}.log"
    target = logs.joinpath(*file.parts[-3:])
    if _target(link) == target:
        return
    link.parent.resolve().mkdir(exist_ok=True)
    for old in _links_into(logs, target.parent):
        if not old.exists() or old.readlink() == target:
            old.unlink(missing_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(target)


def remove_pod_logs(logs: Path, folder: PodFolder) -> None:
    """Remove a pod's logs and the symlinks to them. This call blocks.

    Raises:
        OSError: A file cannot be removed.
    """
    log_dir = logs / folder.root.name
    for link in _links_into(logs, log_dir):
        link.unlink(missing_ok=True)
    if log_dir.is_dir() and not log_dir.is_symlink():
        remove_tree(log_dir)


def _links_into(logs: Path, folder: Path) -> list[Path]:
    namespace = folder.relative_to(logs).parts[0].partition("_")[0]
    links = logs.with_name(LINKS)
    names = (
        [link for link in links.iterdir() if f"_{namespace}_" in link.name or len(link.name) == MAX_FILE_NAME]
        if links.is_dir()
        else []
    )
    return [link for link in names if _target(link).is_relative_to(folder)]


def _target(link: Path) -> Path:
    try:
        return link.readlink()
    except OSError:
        return link
