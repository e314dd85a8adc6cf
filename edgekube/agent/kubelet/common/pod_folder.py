"""Builds the paths of a pod's files on the node's disk."""

from dataclasses import dataclass
from pathlib import Path

from edgekube.api.types import core_v1

MAX_FILE_NAME = 255
"""The maximum length of a file or directory name, in bytes (NAME_MAX)."""


@dataclass(frozen=True, slots=True)
class PodFolder:
    """A pod's directory on the node, `<data>/pods/<namespace>_<name>_<uid>`.

    Each container has a subdirectory for its logs. The agent's own entries start with a dot. They cannot
    collide with container names, which contain no dots.
    """

    root: Path

    @classmethod
    def of(cls, pods_dir: Path, pod: core_v1.Pod) -> "PodFolder":
        """Return the directory of a pod. The directory does not have to exist."""
        meta = pod.metadata
        # The namespace and name are only for readability. Truncate them to fit in a file name.
        prefix = f"{meta.namespace}_{meta.name}"[: MAX_FILE_NAME - 1 - len(meta.uid)]
        return cls(pods_dir / f"{prefix}_{meta.uid}")

    @property
    def uid(self) -> str:
        """The pod's UID, taken from the directory name."""
        return self.root.name.rpartition("_")[2]

    def log(self, container: str, attempt: int) -> Path:
        """Return the path of the log file for one attempt to run a container."""
        return self.root / container / f"{attempt}.log"

    def volume(self, name: str) -> Path:
        """Return the directory of a volume."""
        return self.root / ".volumes" / name

    @property
    def volumes(self) -> Path:
        """The directory that contains the pod's volumes."""
        return self.root / ".volumes"

    def etc(self, name: str) -> Path:
        """Return the path of a file that all containers share: hosts, hostname or resolv.conf."""
        return self.root / ".etc" / name

    @property
    def grant(self) -> Path:
        """The file that records the resources granted to the containers by the last resize."""
        return self.root / ".granted"

    def termination(self, container: str, attempt: int) -> Path:
        """Return the path of the termination message file for one attempt to run a container."""
        return self.root / ".termination" / f"{container}.{attempt}"
