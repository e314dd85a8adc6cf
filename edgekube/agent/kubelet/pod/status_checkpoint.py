"""Saves each pod's status so that a restarted agent keeps condition times and probe results.

The cluster cache does not have this information, because the server does not send pod status back to the
node. The files are written without fsync. This is acceptable, because a power cut loses only the pods' start
times and condition transition times.
"""

import logging
from pathlib import Path

import msgspec

from edgekube.api.types import core_v1
from edgekube.lib.filesystem.files import write_unsynced

log = logging.getLogger(__name__)

MAX_OUTCOMES = 64
"""The number of deleted pods whose final status is kept in memory."""


class StatusCheckpoint:
    """Stores the status of each pod in a small file named after the pod's UID."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._outcomes: dict[str, bytes] = {}

    def load(self, uid: str) -> core_v1.PodStatus | None:
        """Return the pod's last saved status, or None if there is none."""
        try:
            return msgspec.json.decode(
                self._outcomes.get(uid) or self._path(uid).read_bytes(), type=core_v1.PodStatus
            )
        except (OSError, msgspec.DecodeError):
            return None

    def save(self, uid: str, status: core_v1.PodStatus) -> None:
        """Save a pod's status. A write error is only logged."""
        try:
            write_unsynced(self._path(uid), msgspec.json.encode(status))
        except OSError as error:
            log.warning("cannot write a pod's status checkpoint: %s", error)

    def forget(self, uid: str) -> None:
        """Delete a pod's saved status, if there is one."""
        self._path(uid).unlink(missing_ok=True)

    def remember_outcome(self, uid: str, status: core_v1.PodStatus) -> None:
        """Keep the final status of a deleted pod in memory, and return it from `load`.

        Restoring a snapshot can bring the pod back as running. A finished Job must not run again then.
        """
        self._outcomes[uid] = msgspec.json.encode(status)
        if len(self._outcomes) > MAX_OUTCOMES:
            del self._outcomes[next(iter(self._outcomes))]

    def uids(self) -> list[str]:
        """Return the UIDs of all pods that have a saved status."""
        return [path.stem for path in self._folder.glob("*.json")]

    def _path(self, uid: str) -> Path:
        return self._folder / f"{uid}.json"
