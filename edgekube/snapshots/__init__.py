"""Back up and restore a cluster with encrypted snapshots.

`archive` defines the file format and takes snapshots of a running server. Read it first. `scheduled` saves
snapshots on a cron schedule, and `restore` puts a snapshot back into the data directory of a stopped server.
"""
