---
argument_specs:
  main:
    short_description: Fetch a snapshot of the cluster, and the boards' local volumes
    options: &options
      backup_dir:
        description: On the control node. By default C(backups) beside the inventory.
        type: path
      backup_key_dir:
        description: Where the keys of snapshots are kept, apart from the backups.
        type: path
        default: ~/.config/edgekube/backup-keys
      backup_name:
        description: By default the time in UTC for a new backup, and the latest one for a restore.
        type: str
      backup_volumes:
        description: Also fetch O(backup_paths) of each host. Pods go on writing meanwhile; the archives are not encrypted.
        type: bool
        default: false
      backup_paths:
        description: Folders with local volumes. By default those of the StorageClass C(local-path).
        type: list
        elements: path
  restore:
    short_description: Put a backup's snapshot into the first server, and its volumes on blank hosts
    options: *options
