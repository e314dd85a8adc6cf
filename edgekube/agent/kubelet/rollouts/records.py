"""Saves the state of all switches on the node's disk."""

import asyncio
import logging
from collections.abc import Container
from pathlib import Path

from edgekube.agent.kubelet.rollouts.plan import SwitchRecord
from edgekube.lib.filesystem.checked import StateFile

log = logging.getLogger(__name__)


class SwitchRecords:
    """The current and the saved state of each switch, by the UID of the pod that runs the new version.

    If both copies of the file are lost, every switch begins again.
    """

    def __init__(self, path: Path) -> None:
        self._file = StateFile(path, dict[str, SwitchRecord], is_mirrored=True)
        self.saved = self._file.load() or {}
        self.current = dict(self.saved)
        self.write_error = ""
        """The reason why the last write failed, or "" if it succeeded."""

    def keep_only(self, uids: Container[str]) -> None:
        """Remove the records of all other pods."""
        self.current = {uid: record for uid, record in self.current.items() if uid in uids}

    async def save(self) -> bool:
        """Write the current records if they differ from the saved ones. Return whether `saved` changed."""
        records = dict(self.current)
        if records == self.saved:
            self.write_error = ""
            return False
        try:
            await asyncio.to_thread(self._file.save, records)
        except OSError as error:
            if not self.write_error:
                log.warning("cannot save the state of pod updates in %s: %s", self._file.path, error)
            self.write_error = error.strerror or str(error)
            return False
        self.saved = records
        self.write_error = ""
        return True
