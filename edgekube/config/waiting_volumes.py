"""Lists the volumes whose pods wait after a boot without the server, for `edgekube volume force-start`.

The agent keeps one file for each such volume in its run directory. Renaming the file allows the pods to
start. The file survives a restart of the agent, but not a boot.
"""

from dataclasses import dataclass
from pathlib import Path

from edgekube.lib.filesystem.files import has_content, write_unsynced

WAITING = "waiting-volumes"
ALLOWED = "allowed-volumes"


@dataclass(frozen=True, slots=True, kw_only=True)
class WaitingVolume:
    """The file of one volume. Its `state` identifies the situation for which a permission is valid."""

    run_dir: Path
    namespace: str
    claim: str
    volume: str

    def publish(self, state: bytes) -> None:
        """Add the volume to the list. Raise OSError on failure."""
        if not has_content(self._file(WAITING), state):
            write_unsynced(self._file(WAITING), state)

    def withdraw(self) -> None:
        """Remove the volume from the list. Raise OSError on failure."""
        self._file(WAITING).unlink(missing_ok=True)

    def allow(self) -> None:
        """Allow the pods of a listed volume to start. Raise OSError on failure."""
        self._file(ALLOWED).parent.mkdir(parents=True, exist_ok=True)
        self._file(WAITING).replace(self._file(ALLOWED))

    def is_allowed(self, state: bytes) -> bool:
        """Return whether `allow` was called after the volume was published with this state."""
        return has_content(self._file(ALLOWED), state)

    def _file(self, folder: str) -> Path:
        return self.run_dir / folder / self.namespace / self.claim / self.volume


def waiting_volumes(run_dir: Path) -> list[WaitingVolume]:
    """Return the volumes that the agent has published."""
    return [
        WaitingVolume(run_dir=run_dir, namespace=file.parts[-3], claim=file.parts[-2], volume=file.name)
        for file in sorted((run_dir / WAITING).glob("*/*/[!.]*"))
    ]
