"""Set up the volumes of the pods on a node.

Start with `manager`. Before a pod's containers start, `VolumeManager` looks up the type of each volume in
`volume_types` and calls the module for that type. It then returns the mounts that the container runtime
needs. ConfigMaps, Secrets and claims come from the node's local cache.

Files that the agent generates are written by `atomic`. NFS, iSCSI and CSI volumes are in the `network`
subpackage, which is loaded only when needed. `reclaim` deletes the data of released PersistentVolumes.
`kubelet_layout` makes volumes visible at the paths where backup tools search for them.
"""
