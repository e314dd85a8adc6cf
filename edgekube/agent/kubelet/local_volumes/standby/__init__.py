"""Copies a volume from its primary node to its standby nodes.

The primary opens one TLS connection for each copy (`peers`, `protocol`). It takes a snapshot of the volume's
disk image, and sends the differences from the snapshot that the standby has (`sender`). The standby makes the
new snapshot its copy after it has received those of all volumes of the pod (`receiver`, `store`).

A volume without protection has no snapshots. It is copied only for a move (`directories`, `rsync`, `scan`).

Read `sender` first. `schedule` decides when it runs, and reports the results.
"""
