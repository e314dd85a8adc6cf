"""Backs up volumes with restic, and restores them.

restic runs in a sandbox that contains one directory and no network (`sandbox`, `restic`). The agent relays
its requests (`relay`) to the backup gateway of a server (`gateway`). `transfer` takes one consistent backup
or restores one. Read `service` first, which decides when a backup runs, and reports the outcome.
"""
