"""Adds local-path volumes, standby copies and backups to the simulation.

The containers of an app with storage write numbered rows, and its `ledger` records them outside the cluster.
`steps` moves, restores and destroys the data, `owner` follows the remedies in the list of problems, and
`invariants` compares the ledger with the disks and with the server's claims. Read `ledger` first.

The agents and the server run their real code. `lan`, `host` and `backups` replace sockets and programs.
"""
