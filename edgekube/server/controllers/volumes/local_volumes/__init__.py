"""Decides which nodes hold the data of each local-path volume, and records that in its LocalVolume.

`controller` collects a `VolumeState` from the caches and applies the result of `plan`, which is the module to
read first. `standbys` selects the nodes that keep copies. `triggers` decides when a move, a failover, a
restore or an empty start begins, and `transitions` completes or reverts it. Only `controller` does I/O.

Every decision is one write of the LocalVolume's spec, so the server can restart between any two writes.
"""
