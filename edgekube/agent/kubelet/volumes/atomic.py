"""Update a directory atomically, so that readers see either all the old files or all the new files.

This follows the kubelet's AtomicWriter. The files are stored in a hidden directory. The symlink `..data`
points to that directory and is replaced with a single rename. Each visible name is a symlink into `..data`.
"""

import os
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path, PurePosixPath

from edgekube.agent.kubelet.volumes.base import Files, VolumeError, VolumeFile
from edgekube.lib.filesystem.beneath import MAX_DEPTH

DATA = "..data"
NEXT = "..data_tmp"


def write_files(folder: Path, files: Files, *, group: int | None = None) -> bool:
    """Atomically replace the contents of `folder` with `files`.

    Args:
        folder: The volume's directory. It is created if it is missing.
        files: The desired files, by relative path.
        group: The ID of the group that owns the files (the pod's fsGroup), or None for the default.

    Returns:
        True if the contents changed.

    Raises:
        VolumeError: A path is absolute, leaves the volume or is nested too deeply.
    """
    folder.mkdir(parents=True, exist_ok=True)
    for path in files:
        if path.startswith(("/", "..")) or ".." in Path(path).parts or path.count("/") > MAX_DEPTH:
            raise VolumeError(
                f"invalid path {path}: it must be relative, stay inside the volume, and not be "
                "nested too deeply"
            )
    files = {path: _for_group(content, group) for path, content in files.items()}
    names = {path.split("/", 1)[0] for path in files}
    if (folder / DATA).is_symlink() and _read(folder / DATA) == files:
        # The process that replaced the symlink may have crashed before it finished these steps.
        _link(folder, names)
        _clean(folder, keep=(folder / DATA).readlink().name)
        return False
    new_dir = Path(tempfile.mkdtemp(dir=folder, prefix="..20"))
    new_dir.chmod(0o755)
    try:
        for path, content in files.items():
            _write(new_dir, path, content, group=group)
    except (OSError, ValueError):
        # One path may be nested under another file's path, which always fails. Without this cleanup, each
        # retry would leave a directory behind.
        shutil.rmtree(new_dir, ignore_errors=True)
        raise
    (folder / NEXT).unlink(missing_ok=True)
    (folder / NEXT).symlink_to(new_dir.name)
    (folder / NEXT).rename(folder / DATA)
    _clean(folder, keep=new_dir.name)
    _link(folder, names)
    return True


def make_mount_point(folder: Path, path: PurePosixPath) -> None:
    """Create the directory on which a container mounts another volume inside this read-only volume.

    runc cannot create it, because it has already mounted this volume read-only. The kubelet does the same in
    MakeNestedMountpoints. Nothing is created below the files of the volume.
    """
    for name in path.parts[:MAX_DEPTH]:
        folder /= name
        if name.startswith("..") or folder.is_symlink() or folder.is_file():
            return
        folder.mkdir(exist_ok=True)
        folder.chmod(0o755)


def _write(new_dir: Path, path: str, content: VolumeFile, *, group: int | None) -> None:
    target = new_dir / path
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(content.data)
    target.chmod(content.mode)
    if group is not None or content.owner:
        os.chown(target, content.owner or -1, -1 if group is None else group)


def _for_group(content: VolumeFile, group: int | None) -> VolumeFile:
    """Return the file with group read permission added, if the volume has an fsGroup.

    If the owner may execute the file, the group gets that permission too.
    """
    mode = content.mode
    return content if group is None else replace(content, mode=mode | 0o040 | (0o010 if mode & 0o100 else 0))


def _read(folder: Path) -> dict[str, VolumeFile] | None:
    """Read all files below `folder`, with their modes and owners. Return None if one is unreadable."""
    files: dict[str, VolumeFile] = {}
    for root, _, names in os.walk(folder):
        for name in names:
            path = Path(root, name)
            try:
                file_stat = path.stat()
                data = path.read_bytes()
            except OSError:
                return None
            owner = 0 if file_stat.st_uid == os.geteuid() else file_stat.st_uid
            files[str(path.relative_to(folder))] = VolumeFile(data, file_stat.st_mode & 0o7777, owner)
    return files


def _link(folder: Path, names: set[str]) -> None:
    """Create or correct the symlinks from a volume's visible file names into its `..data` directory."""
    for name in names:
        link = folder / name
        if link.is_dir() and not link.is_symlink():
            continue  # Another volume is mounted here.
        if not link.is_symlink() or link.readlink() != Path(DATA, name):
            link.unlink(missing_ok=True)
            link.symlink_to(f"{DATA}/{name}")


def _clean(folder: Path, *, keep: str) -> None:
    """Remove dangling symlinks and all hidden data directories except `keep`."""
    for entry in folder.iterdir():
        if entry.is_symlink():
            if entry.name != DATA and not entry.exists():
                entry.unlink()
        elif entry.is_dir() and entry.name.startswith("..") and entry.name != keep:
            shutil.rmtree(entry, ignore_errors=True)
