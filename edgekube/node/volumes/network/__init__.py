"""Volumes that are mounted from elsewhere: NFS, iSCSI, CSI. Loaded when a pod has one."""
