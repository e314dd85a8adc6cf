"""The ReplicaSet controller, which keeps a given number of identical pods running.

`controller` reads the caches and applies the changes that `plan` decides on. `replication_controller` lets
the same code handle ReplicationControllers. Start with `plan`.
"""
