"""
Logs where collectors look for them (Kubernetes docs, "Logging Architecture").

The files are in /var/log/pods/<namespace>_<pod>_<uid>/<container>/, for a collector mounts nothing but /var/log; the
pod's own folder, which has its Secrets, only has links to there. So has /var/log/containers.
"""

import logging
from pathlib import Path

from edgekube.api.types import core_v1
from edgekube.lib.filesystem.beneath import remove_tree
from edgekube.node.common.pod_folder import MAX_FILE_NAME, PodFolder

log = logging.getLogger(__name__)

LINKS = "containers"


def make_log_folder(logs: Path | None, folder: PodFolder, container: str) -> None:
    """Make the folder for a container's logs below `logs`; with None in the pod's folder. Raises OSError."""
    own = folder.root / container
    folder.root.mkdir(parents=True, exist_ok=True)
    if logs is not None and not own.is_symlink() and not own.exists():
        own.symlink_to(logs / folder.root.name / container)
    # Anew each time: on many boards /var/log is in memory.
    own.resolve().mkdir(parents=True, exist_ok=True)


def link_container_log(logs: Path, pod: core_v1.Pod, *, container_id: str, file: Path) -> None:
    """Make `<pod>_<namespace>_<container>-<id>.log`, from which collectors tell whose log `file` is."""
    name = f"{pod.metadata.name}_{pod.metadata.namespace}_{file.parent.name}-{container_id}"
    link = logs.with_name(LINKS) / f"{name[: MAX_FILE_NAME - len('.log')]}.log"
    target = logs.joinpath(*file.parts[-3:])
    try:
        link.parent.mkdir(exist_ok=True)
        for old in _links_into(logs, target.parent):
            if old == link or not old.exists() or old.readlink() == target:
                old.unlink(missing_ok=True)
        link.symlink_to(target)
    except OSError as error:
        log.warning("log collectors will not find %s: %s", file, error)


def remove_pod_logs(logs: Path, folder: PodFolder) -> None:
    """Remove a pod's logs and the links to them; blocking. Raises OSError."""
    own = logs / folder.root.name
    for link in _links_into(logs, own):
        link.unlink(missing_ok=True)
    if own.is_dir() and not own.is_symlink():
        remove_tree(own)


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
