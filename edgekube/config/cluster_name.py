"""Name of the cluster: set at the first start, and never changed, since topics and cgroups contain it."""

import re
import zlib
from pathlib import Path

from edgekube.config.paths import DEFAULT, ServerPaths
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import write_changed

DEFAULT_NAME = "edgekube"


class ClusterNameError(EdgekubeError):
    """The data directory belongs to a cluster of another name."""


def stored_name(paths: ServerPaths) -> str:
    """Return the name of the cluster whose files these are, "" where there is none."""
    return paths.name.read_text(encoding="utf-8").strip() if paths.name.exists() else ""


def check_name(name: str, paths: ServerPaths) -> None:
    """Raise ClusterNameError if the directory belongs to a cluster of another name."""
    owner = stored_name(paths)
    if owner and owner != name:
        raise ClusterNameError(
            f"{paths.root} belongs to the cluster {owner!r}, and a cluster cannot be renamed; "
            f"use --name {owner}, or another --data-dir for a new cluster"
        )


def claim_name(name: str, paths: ServerPaths) -> None:
    """Write the name at the first start; raises ClusterNameError at a later one with another name."""
    check_name(name, paths)
    write_changed(paths.name, f"{name}\n".encode(), mode=0o644)


def default_name(data_dir: Path) -> str:
    """Return the name of a cluster that nobody named: each directory has its own."""
    if data_dir.absolute() == DEFAULT:
        return DEFAULT_NAME
    stem = re.sub(r"[^a-z0-9]+", "-", data_dir.name.lower()).strip("-")[:20] or DEFAULT_NAME
    return f"{stem}-{zlib.crc32(bytes(data_dir.absolute())):08x}"
