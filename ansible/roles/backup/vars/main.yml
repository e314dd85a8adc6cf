---
backup_root: "{{ backup_dir | expanduser | realpath }}/{{ edgekube_context }}"
backup_keys: "{{ backup_key_dir | expanduser | realpath }}"
backup_tar: [tar, --gzip, --numeric-owner, --sparse, --acls, --xattrs, --xattrs-include=*, --directory=/]
