---
argument_specs:
  main:
    short_description: Download a snapshot of the cluster and, optionally, the local volumes of the nodes
    options: &options
      backup_dir:
        description: The directory for backups on the control node. The default is C(backups) next to the inventory.
        type: path
      backup_key_dir:
        description: The directory for the encryption keys of snapshots. Keep it separate from the backups.
        type: path
        default: ~/.config/edgekube/backup-keys
      backup_name:
        description: The name of the backup. By default, a new backup is named after the time in UTC, and a restore uses the latest.
        type: str
      backup_volumes:
        description: Also download O(backup_paths) from each host. Pods keep writing during the copy. The archives are not encrypted.
        type: bool
        default: false
      backup_paths:
        description: The directories that hold local volumes. The default is the directories of the StorageClass C(local-path).
        type: list
        elements: path
  restore:
    short_description: Restore the snapshot to the first server, and the volumes to hosts that have not joined a cluster
    options: *options
