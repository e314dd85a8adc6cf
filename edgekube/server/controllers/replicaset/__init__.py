"""The ReplicaSet controller, which keeps a given number of identical pods running.

`controller` reads the caches and applies the changes that `plan` decides on. The same code
handles ReplicationControllers. Start with `plan`.
"""
