"""The default, embedded store. SQLite holds the current state, and memory holds recent events.

Read `store` first. It queues writes for the `writer` thread, which computes the rows of each commit with
`batch` and runs the SQL in `schema`. `database_file` locks the file, and `backup` creates and restores
backups. `integrity` and `revision_file` detect damage when the store is opened.
"""

from edgekube.apiserver.store.sqlite.backup import restore
from edgekube.apiserver.store.sqlite.store import SqliteStore, open_store

__all__ = ["SqliteStore", "open_store", "restore"]
