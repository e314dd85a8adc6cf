"""Copy large sets of files to a boot partition.

Examples are an offline installation bundle, and a kernel with its related files.
"""

import filecmp
import os
import shutil
from collections.abc import Mapping
from pathlib import Path

from edgekube.install.steps import Action, ProvisionError, Step
from edgekube.lib.filesystem.files import sync_folder

MIB = 1 << 20
CLUSTER_BYTES = 8192
"""The space that a file can take on FAT in addition to its size."""


def files_below(folder: Path) -> dict[str, Path]:
    """Return the files below `folder` by relative name, without the hidden files that macOS adds."""
    return {each.relative_to(folder).as_posix(): each for each in folder.rglob("[!.]*") if each.is_file()}


def plan_folder(folder: Path, files: Mapping[str, Path | bytes]) -> list[Step]:
    """Return the step that makes `folder` contain exactly `files`, synced to disk.

    Raises:
        ProvisionError: The partition does not have enough free space.
    """
    if not files:
        return [Action(f"remove {folder}", lambda: shutil.rmtree(folder))] if folder.exists() else []
    present = files_below(folder)
    if present.keys() == files.keys() and all(_is_same(present[name], files[name]) for name in files):
        return []
    size = sum(len(each) if isinstance(each, bytes) else each.stat().st_size for each in files.values())
    needed = size + CLUSTER_BYTES * len(files) + MIB
    free = shutil.disk_usage(next(each for each in folder.parents if each.exists())).free
    free += sum(each.stat().st_size for each in present.values())
    if needed > free:
        raise ProvisionError(
            f"not enough space for {folder}: it needs {needed // MIB + 1} MiB, "
            f"but the partition has {free // MIB} MiB free"
        )
    return [
        Action(f"copy {len(files)} files ({size / MIB:.0f} MiB) to {folder}", lambda: _copy(folder, files))
    ]


def _is_same(file: Path, source: Path | bytes) -> bool:
    filecmp.clear_cache()  # Another card may be mounted at the same path.
    return (
        file.read_bytes() == source if isinstance(source, bytes) else filecmp.cmp(file, source, shallow=False)
    )


def _copy(folder: Path, files: Mapping[str, Path | bytes]) -> None:
    if folder.exists():
        shutil.rmtree(folder)
    for name, source in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        with (folder / name).open("wb") as target:
            if isinstance(source, bytes):
                target.write(source)
            else:
                with source.open("rb") as original:
                    shutil.copyfileobj(original, target, MIB)
            target.flush()
            os.fsync(target.fileno())
    for each in {folder.parent, folder, *((folder / name).parent for name in files)}:
        sync_folder(each)
