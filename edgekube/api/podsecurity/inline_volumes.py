"""Restricts the inline `nfs` and `iscsi` volumes that the pods of a Namespace may use.

This check is not part of the Pod Security Standards. It is needed because the node, not the pod, connects to
the storage server. The connection uses the node's identity, and NetworkPolicies do not apply to it. For an
iSCSI disk, the node's kernel also parses the file system on that disk.
"""

from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Any

ANNOTATION = "edgekube.io/inline-volumes"
"""The Namespace annotation that lists the allowed volumes as comma-separated patterns, such as
`nfs://nas/media, iscsi://nas:3260/iqn.*`. An empty value allows none.
"""
FIELDS = {"nfs": ("server", "path"), "iscsi": ("targetPortal", "iqn")}


def inline_volume_refusal(spec: Mapping[str, Any], annotations: Mapping[str, str], *, level: str) -> str:
    """Check whether the inline volumes of a pod are allowed in its Namespace.

    Args:
        spec: The PodSpec.
        annotations: The annotations of the Namespace.
        level: The Pod Security level that the Namespace enforces.

    Returns:
        The error message for the first volume that is not allowed, or "" if all are allowed.
    """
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
                    f'volume "{volume.get("name")}": {url} is not allowed in this namespace: use '
                    f"a PersistentVolume, or add it to the namespace's annotation {ANNOTATION}"
                )
    return ""


def _matches(url: str, pattern: str) -> bool:
    """Return whether a volume URL matches a glob pattern such as `nfs://*`.

    The scheme, the server and the path are matched separately. If the pattern has no path, it matches any
    path.
    """
    return all(map(fnmatchcase, url.split("/", 3), pattern.split("/", 3)))
