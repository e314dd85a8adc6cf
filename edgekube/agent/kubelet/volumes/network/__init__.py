"""Mount NFS, iSCSI and CSI volumes and cloud disks.

Start with `mounts`, which records each mount on disk and calls the plugin for the volume's type. `base`
defines the plugin interface. The agent imports this package only when a pod uses a network volume.
"""
