"""Records the revision of the last synced commit in a file beside the database.

SQLite cannot distinguish a damaged write-ahead log (WAL) from one that a power cut has interrupted. It drops
everything after the first bad frame without an error. A database whose revision is lower than the one in this
file has therefore lost commits. The same check finds a database that was replaced by an older copy.

The file is updated only after a commit was synced, so it is never ahead of the database, even after a power
cut. It may be behind, and so it needs no sync of its own. A damaged or missing file is ignored.
"""

import logging
import os
from pathlib import Path

from edgekube.apiserver.store.sqlite.database_file import REVISION_SUFFIX, sibling
from edgekube.lib.filesystem.checked import DamagedFile, read_checked, with_checksum

log = logging.getLogger(__name__)


class RevisionFile:
    """The file that holds the last known revision of the database at `database`."""

    def __init__(self, database: Path) -> None:
        self.path = sibling(database, REVISION_SUFFIX)
        self._handle: int | None = None

    def read(self) -> int | None:
        """Return the recorded revision, or None if the file is missing or damaged."""
        try:
            return int(read_checked(self.path))
        except (OSError, DamagedFile):
            return None

    def write(self, revision: int, *, sync: bool = False) -> None:
        """Record the revision of a commit that has been synced to disk.

        A failure is only logged, because the commit itself is safe.
        """
        # The content has a fixed length and is overwritten in place. The kernel then writes one block about
        # every 30 seconds, however often the revision changes.
        content = with_checksum(b"%020d" % revision)
        try:
            if self._handle is None:
                self._handle = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
                os.ftruncate(self._handle, len(content))
            os.pwrite(self._handle, content, 0)
            if sync:
                os.fdatasync(self._handle)
        except OSError as error:
            log.warning("cannot record the store's revision in %s: %s", self.path, error)

    def close(self) -> None:
        """Close the file."""
        if self._handle is not None:
            os.close(self._handle)
            self._handle = None
