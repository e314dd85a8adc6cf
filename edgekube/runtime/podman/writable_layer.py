"""Measures how much a container has written outside its pod's volumes.

Podman's own measurement is not used. It is 0 for a directory tree that is deeper than the maximum path
length, and it omits volumes that the image declares. A pod could exploit this to fill the disk while
appearing to use no space, so that the kubelet would evict all other pods first.
"""

from pathlib import Path
from typing import Any

from edgekube.lib.filesystem.disk_usage import disk_usage


def written_bytes(details: dict[str, Any]) -> int:
    """Return a container's disk usage in bytes, given its inspect response. This call blocks."""
    layer = (details["GraphDriver"].get("Data") or {}).get("UpperDir")
    volumes = [mount["Source"] for mount in details["Mounts"] or () if mount["Type"] == "volume"]
    return sum(disk_usage(Path(folder)).size for folder in (layer, *volumes) if folder)
