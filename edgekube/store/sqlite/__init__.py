"""The default, embedded store. SQLite holds the current state, and the watch history is kept in memory.

Read `store` first. It queues writes for the `writer` thread, which plans each commit with `batch` and runs
the SQL in `rows`. `database_file` locks the file, and `backup` creates and restores backups.
"""

from edgekube.store.sqlite.backup import restore
from edgekube.store.sqlite.store import SqliteStore, open_store

__all__ = ["SqliteStore", "open_store", "restore"]
