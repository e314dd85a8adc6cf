"""Keeps the data of local-path volumes in the state that their LocalVolume objects describe.

The server assigns this node a role for each volume. A worker for each volume compares that role with the
identity on the disk, creates, replaces or deletes the data, and reports the result. It also decides whether
pods may use the data. Standby copies and backups are features that the workers run.

Read `base` first, which defines the interfaces of those features. The agent imports this package only on a
node that has a volume.
"""
