"""Finds the user and groups that a container's process was started as.

Podman's API reports only the requested user. The numeric IDs are in the container's OCI bundle.
"""

from dataclasses import replace
from pathlib import Path

import msgspec

from edgekube.host.runtime.base import ContainerInfo, ProcessUser

MAX_GROUPS = 256
"""The maximum number of groups to report. A limit is needed because the image controls the number."""


class ProcessUsers:
    """Caches the user of each container, read from `process.user` in its OCI config.json."""

    def __init__(self, storage: Path | None) -> None:
        self._storage = storage
        self._users: dict[str, ProcessUser | None] = {}

    def with_user(self, info: ContainerInfo) -> ContainerInfo:
        """Return `info` with its `user` field filled in, if the container has started."""
        if self._storage is None or not info.started_at:
            return info
        if info.id not in self._users:
            self._users[info.id] = _read(
                self._storage / "overlay-containers" / info.id / "userdata" / "config.json"
            )
        return replace(info, user=self._users[info.id])

    def forget(self, container: str) -> None:
        """Discard the cached user of a removed container."""
        self._users.pop(container, None)


def _read(configuration: Path) -> ProcessUser | None:
    try:
        user = msgspec.json.decode(configuration.read_bytes())["process"]["user"]
    except (OSError, msgspec.DecodeError, KeyError):
        return None
    return ProcessUser(user["uid"], user["gid"], tuple(sorted(user.get("additionalGids", ())[:MAX_GROUPS])))
