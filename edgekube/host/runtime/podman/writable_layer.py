"""Measures how much a container has written outside its pod's volumes.

Podman's own measurement is not used. It is 0 for a directory tree that is deeper than the maximum path
length, and it omits volumes that the image declares. A pod could exploit this to fill the disk while
appearing to use no space, so that the kubelet would evict all other pods first.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from edgekube.lib.filesystem.disk_usage import disk_usage


def writable_folders(details: dict[str, Any]) -> list[Path]:
    """Return a container's writable layer and its image's volumes, given its inspect response."""
    layer = (details["GraphDriver"].get("Data") or {}).get("UpperDir")
    volumes = [mount["Source"] for mount in details["Mounts"] or () if mount["Type"] == "volume"]
    return [Path(folder) for folder in (layer, *volumes) if folder]


def written_bytes(folders: Iterable[Path]) -> int:
    """Return the disk usage of a container's writable directories, in bytes. This call blocks."""
    return sum(disk_usage(folder).size for folder in folders)
