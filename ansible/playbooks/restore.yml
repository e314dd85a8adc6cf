---
- name: Check hosts and files
  ansible.builtin.import_playbook: preflight.yml
  vars:
    edgekube_restoring: true

- name: Restore the snapshot and the volumes
  hosts: "{{ groups | edgekube.fleet.members or 'server' }}"
  gather_facts: false
  become: true
  any_errors_fatal: true
  roles:
    - role: edgekube.fleet.edgekube
      vars:
        edgekube_handles_offline: true
  tasks:
    - name: Restore the snapshot and the volumes
      ansible.builtin.import_role:
        name: edgekube.fleet.backup
        tasks_from: restore

- name: Start the cluster
  ansible.builtin.import_playbook: converge.yml
  vars:
    edgekube_replace: true
