---
backup_dir: "{{ inventory_dir }}/backups"
backup_key_dir: ~/.config/edgekube/backup-keys
backup_volumes: false
backup_paths: ["{{ ansible_facts.edgekube.data_dir }}/agent/storage", /var/lib/edgekube/storage]
backup_name: ""
