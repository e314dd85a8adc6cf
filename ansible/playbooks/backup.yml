---
- name: Fetch a backup
  # Without volumes no agent has to be reachable.
  hosts: "{{ groups | edgekube.fleet.members('all' if backup_wanted | select | list else 'server') or 'server' }}"
  gather_facts: false
  become: true
  any_errors_fatal: true
  vars:
    backup_wanted: >-
      {{ groups | edgekube.fleet.members | map('extract', hostvars | default({}))
         | map(attribute='backup_volumes', default=false) | map('bool') }}
  roles:
    - edgekube.fleet.edgekube
    - edgekube.fleet.backup
