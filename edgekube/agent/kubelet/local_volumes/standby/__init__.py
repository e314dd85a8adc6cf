"""Copies a volume from its primary node to its standby nodes with rsync.

The primary opens one TLS connection for each copy (`peers`), on which the agents exchange messages and relay
rsync's traffic (`protocol`, `rsync`). It runs one pass while the pod runs. If the volume has changed
meanwhile, it runs another pass with the pod frozen (`sender`). The standby writes into the older of its two
directories, and makes it the newest copy only after a sync (`receiver`, `store`).

Read `sender` first. `schedule` decides when it runs, and reports the results.
"""
