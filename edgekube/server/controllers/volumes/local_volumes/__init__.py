"""Decides which nodes hold the data of each local-path volume, and records that in its LocalVolume.

`controller` collects a `VolumeState` from the caches and applies the result of `plan`, which is the module to
read first. `users` decides which nodes may hold the data, and `standbys` selects those that keep copies.
`triggers` and `failover` decide when a move, a failover, a restore or an empty start begins, and
`transitions` completes or reverts it. Only `controller` and `next_pods` do I/O.

After a restore of the server, `review` compares the record with the disks before anything else happens.

Every decision is one write of the LocalVolume's spec, so the server can restart between any two writes.
"""
