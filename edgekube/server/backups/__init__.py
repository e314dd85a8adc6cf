"""Stores the backups of volumes and of the server in restic repositories.

Read `service` first. It and `settings` are the only modules that a server without backups imports.

Only servers can reach the destination, which `rclone` turns into a local HTTP server. Nodes run restic
through `gateway`, which lets each node add files to the repositories of its own volumes. `records` defines
which restic snapshots count as backups, and how long they are kept. `repository` creates, verifies and prunes
one repository, and `destination` holds all of them. On the leader, `volume_schedule` and
`server_schedule` decide when that happens. `administration` serves the requests of `edgekube backup`.
`images` stores the pushed images, and `recovery` brings back deleted claims and namespaces.
`key_change` moves the backups to a new key after a theft.
"""
