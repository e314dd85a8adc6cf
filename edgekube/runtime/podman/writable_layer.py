"""
What a container has written outside of its pod's volumes.

Podman's own figure is 0 for a tree that is deeper than a path is long, and leaves out the volumes that an image declares: who
filled the disk so would have all other pods evicted first.
"""

from pathlib import Path
from typing import Any

from edgekube.lib.filesystem.disk_usage import disk_usage


def written_bytes(details: dict[str, Any]) -> int:
    """Return the bytes on disk of the container that podman describes so; blocking."""
    layer = (details["GraphDriver"].get("Data") or {}).get("UpperDir")
    volumes = [mount["Source"] for mount in details["Mounts"] or () if mount["Type"] == "volume"]
    return sum(disk_usage(Path(folder)).size for folder in (layer, *volumes) if folder)
