"""
Which `nfs` and `iscsi` volumes the pods of a Namespace may name themselves. Not of the Pod Security Standards.

The node mounts them in its own name and past NetworkPolicies, and of an iSCSI disk its kernel reads the file system.
"""

from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Any

ANNOTATION = "edgekube.io/inline-volumes"
"""Of a Namespace: patterns with commas between, as `nfs://nas/media, iscsi://nas:3260/iqn.*`; empty for none."""
FIELDS = {"nfs": ("server", "path"), "iscsi": ("targetPortal", "iqn")}


def inline_volume_refusal(spec: Mapping[str, Any], annotations: Mapping[str, str], *, level: str) -> str:
    """Return why a pod may not have a volume in a Namespace with these annotations and enforced level; "" if it may."""
    if level == "privileged" and ANNOTATION not in annotations:
        return ""
    patterns = [pattern.strip() for pattern in annotations.get(ANNOTATION, "nfs://*").split(",")]
    for volume in spec.get("volumes") or ():
        for kind, fields in FIELDS.items():
            if (source := volume.get(kind)) is None:
                continue
            server, path = (source.get(field, "") for field in fields)
            url = f"{kind}://{server}/{path.lstrip('/')}"
            is_plain = "/" not in server and ".." not in path.split("/")
            if not (is_plain and any(_matches(url, pattern) for pattern in patterns)):
                return (
                    f'volume "{volume.get("name")}": {url} is not allowed in this namespace: use a PersistentVolume, '
                    f"or add it to the namespace's annotation {ANNOTATION}"
                )
    return ""


def _matches(url: str, pattern: str) -> bool:
    """Compare kind, server and path each by itself; a pattern that ends early allows all that follows."""
    return all(map(fnmatchcase, url.split("/", 3), pattern.split("/", 3)))
