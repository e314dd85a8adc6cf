"""
Write a folder of files so that readers see all old or all new ones (kubelet's AtomicWriter).

Files live in a hidden folder named after the time; the symlink `..data` points to it and is
swapped by one rename; each visible name is a symlink into `..data`.
"""

import os
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

from edgekube.lib.filesystem.beneath import MAX_DEPTH
from edgekube.node.volumes.base import Files, VolumeError, VolumeFile

DATA = "..data"
NEXT = "..data_tmp"


def write_files(folder: Path, files: Files, *, group: int | None = None) -> bool:
    """Make `folder` hold exactly `files`; tell whether anything changed."""
    folder.mkdir(parents=True, exist_ok=True)
    for path in files:
        if path.startswith(("/", "..")) or ".." in Path(path).parts or path.count("/") > MAX_DEPTH:
            raise VolumeError(f"invalid path {path}")
    files = {path: _for_group(content, group) for path, content in files.items()}
    names = {path.split("/", 1)[0] for path in files}
    if (folder / DATA).is_symlink() and _read(folder / DATA) == files:
        # Whoever swapped the link may have died right afterwards.
        _link(folder, names)
        _clean(folder, keep=(folder / DATA).readlink().name)
        return False
    fresh = Path(tempfile.mkdtemp(dir=folder, prefix="..20"))
    fresh.chmod(0o755)
    try:
        for path, content in files.items():
            _write(fresh, path, content, group=group)
    except (OSError, ValueError):
        # A path may be below another's file: each attempt would leave a copy.
        shutil.rmtree(fresh, ignore_errors=True)
        raise
    (folder / NEXT).unlink(missing_ok=True)
    (folder / NEXT).symlink_to(fresh.name)
    (folder / NEXT).rename(folder / DATA)
    _clean(folder, keep=fresh.name)
    _link(folder, names)
    return True


def _write(fresh: Path, path: str, content: VolumeFile, *, group: int | None) -> None:
    target = fresh / path
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(content.data)
    target.chmod(content.mode)
    if group is not None or content.owner:
        os.chown(target, content.owner or -1, -1 if group is None else group)


def _for_group(content: VolumeFile, group: int | None) -> VolumeFile:
    """What the owner may read or run, a volume's group may too."""
    mode = content.mode
    return content if group is None else replace(content, mode=mode | 0o040 | (0o010 if mode & 0o100 else 0))


def _read(folder: Path) -> dict[str, VolumeFile]:
    found: dict[str, VolumeFile] = {}
    for root, _, names in os.walk(folder):
        for name in names:
            path = Path(root, name)
            about = path.stat()
            owner = 0 if about.st_uid == os.geteuid() else about.st_uid
            found[str(path.relative_to(folder))] = VolumeFile(
                path.read_bytes(), about.st_mode & 0o7777, owner
            )
    return found


def _link(folder: Path, names: set[str]) -> None:
    for name in names:
        if not (folder / name).is_symlink():
            (folder / name).symlink_to(f"{DATA}/{name}")


def _clean(folder: Path, *, keep: str) -> None:
    for entry in folder.iterdir():
        if entry.is_symlink():
            if entry.name != DATA and not entry.exists():
                entry.unlink()
        elif entry.is_dir() and entry.name.startswith("..") and entry.name != keep:
            shutil.rmtree(entry, ignore_errors=True)
