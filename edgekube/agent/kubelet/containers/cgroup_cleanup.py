"""Removes the cgroups that a pod's containers leave behind, for cgroup v1 and v2 (cgroups(7))."""

import errno
import os
import shutil
from pathlib import Path

QOS_DIRECTORIES = ("", "burstable", "besteffort")


def remove_cgroup(mount: Path, path: str) -> bool:
    """Remove the cgroup `path` and its descendants from every hierarchy.

    Returns:
        False if some of the cgroups are still in use.
    """
    if not path.strip("/"):
        return True
    relative = path.strip("/")
    tops = [top for top in (mount / relative, *mount.glob(f"*/{relative}")) if top.is_dir()]
    for top in tops:
        _prune(top)
    return not any(top.is_dir() for top in tops)


def pod_cgroups(mount: Path, root: str) -> dict[str, str]:
    """Return the existing pod cgroups under `root`, as a mapping from cgroup path to pod UID."""
    found: dict[str, str] = {}
    if not root.strip("/"):
        return found
    for qos_directory in QOS_DIRECTORIES:
        pattern = "/".join(part for part in (root.strip("/"), qos_directory, "pod*") if part)
        for folder in (*mount.glob(pattern), *mount.glob(f"*/{pattern}")):
            path = f"{root}/{qos_directory}/{folder.name}".replace("//", "/")
            found[path] = folder.name.removeprefix("pod")
    return found


def _prune(top: Path) -> None:
    # A cgroup has dozens of files, and scandir finds the directories without a stat call for each.
    with os.scandir(top) as entries:
        children = [Path(entry) for entry in entries if entry.is_dir(follow_symlinks=False)]
    for child in children:
        _prune(child)
    try:
        top.rmdir()
    except OSError as error:
        # EBUSY means that a monitor process of the runtime is still in the cgroup, which lasts a few seconds.
        # A real cgroup never returns ENOTEMPTY. That error means a plain directory, which a runtime created
        # where a hierarchy had been unmounted.
        if error.errno == errno.ENOTEMPTY:
            shutil.rmtree(top, ignore_errors=True)
