---
edgekube_bundle: "{{ airgap_dir | default(inventory_dir | default('.', true) ~ '/bundle') }}"
edgekube_version: ""
edgekube_keyring: ""
edgekube_settings: {}
edgekube_keep_settings: false
edgekube_tunnel: false
edgekube_skip_offline: "{{ edgekube_tunnel }}"
edgekube_program: edgekube
edgekube_timeout: 300
edgekube_replace: false
edgekube_abandon_volumes: false
edgekube_drain: false
edgekube_drain_flags: [--ignore-daemonsets, --delete-emptydir-data]
