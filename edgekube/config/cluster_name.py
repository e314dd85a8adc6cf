"""Store and check the name of the cluster.

The name is set when the server first starts. It cannot be changed later, because MQTT topics and cgroup paths
contain it.
"""

import re
import zlib
from pathlib import Path

from edgekube.config.paths import DEFAULT, ServerPaths
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.checked import DamagedFile, read_mirrored, write_mirrored

DEFAULT_NAME = "edgekube"


class ClusterNameError(EdgekubeError):
    """The data directory belongs to a cluster with a different name."""


def is_valid_name(data: bytes) -> bool:
    """Return whether `data` can be the content of the file that holds the cluster name."""
    return re.fullmatch(rb"[a-z0-9][a-z0-9-]*\n", data) is not None


def stored_name(paths: ServerPaths) -> str:
    """Return the cluster name stored in the data directory, or "" if none is stored or it is lost."""
    try:
        return read_mirrored(paths.name, is_valid_name).decode().strip()
    except (FileNotFoundError, DamagedFile):
        return ""


def check_name(name: str, paths: ServerPaths) -> None:
    """Raise ClusterNameError if the data directory belongs to a cluster with a different name."""
    stored = stored_name(paths)
    if stored and stored != name:
        raise ClusterNameError(
            f"{paths.root} belongs to the cluster {stored!r}, and a cluster cannot be renamed. "
            f"Use --name {stored}, or choose another --data-dir for a new cluster"
        )


def claim_name(name: str, paths: ServerPaths) -> None:
    """Store the cluster name in the data directory, unless it is already stored.

    Raises:
        ClusterNameError: The data directory belongs to a cluster with a different name.
    """
    check_name(name, paths)
    write_mirrored(paths.name, f"{name}\n".encode(), mode=0o644)


def default_name(data_dir: Path) -> str:
    """Return the cluster name to use when the user did not choose one.

    The default data directory gives "edgekube". Any other directory gives its own name followed by a checksum
    of its path, so that clusters on the same machine get different names.
    """
    if data_dir.absolute() == DEFAULT:
        return DEFAULT_NAME
    stem = re.sub(r"[^a-z0-9]+", "-", data_dir.name.lower()).strip("-")[:20] or DEFAULT_NAME
    return f"{stem}-{zlib.crc32(bytes(data_dir.absolute())):08x}"
