"""Controllers for PersistentVolumes and PersistentVolumeClaims.

`binder` binds each claim to an existing volume or assigns it to a provisioner, such as
`local_path_provisioner`. The other modules attach volumes to nodes, expand them, and protect them from
deletion while they are in use. Start with `binder` and its decisions in `plan`.
"""
