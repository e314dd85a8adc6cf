"""Who containers were started as. Podman's API tells only what was asked for; the OCI bundle has the numbers."""

from dataclasses import replace
from pathlib import Path

import msgspec

from edgekube.runtime.base import ContainerInfo, ProcessUser

MAX_GROUPS = 256
"""Groups that are told: an image chooses how many there are."""


class ProcessUsers:
    """Reads `process.user` of each container's config.json once."""

    def __init__(self, storage: Path | None) -> None:
        self._storage = storage
        self._known: dict[str, ProcessUser | None] = {}

    def added_to(self, info: ContainerInfo) -> ContainerInfo:
        """Return a container with its user, once it has been started."""
        if self._storage is None or not info.started_at:
            return info
        if info.id not in self._known:
            self._known[info.id] = _read(
                self._storage / "overlay-containers" / info.id / "userdata" / "config.json"
            )
        return replace(info, user=self._known[info.id])

    def forget(self, container: str) -> None:
        """Forget a removed container."""
        self._known.pop(container, None)


def _read(configuration: Path) -> ProcessUser | None:
    try:
        user = msgspec.json.decode(configuration.read_bytes())["process"]["user"]
    except (OSError, msgspec.DecodeError, KeyError):
        return None
    return ProcessUser(user["uid"], user["gid"], tuple(sorted(user.get("additionalGids", ())[:MAX_GROUPS])))
