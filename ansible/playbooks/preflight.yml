---
- name: Check hosts and files before the first change
  hosts: "{{ edgekube_only | default(groups | edgekube.fleet.members) or 'server' }}"
  gather_facts: false
  become: true
  any_errors_fatal: true
  vars:
    edgekube_handles_offline: true
  roles:
    - edgekube.fleet.edgekube
  tasks:
    - name: Check hosts and files
      ansible.builtin.import_role:
        name: edgekube.fleet.edgekube
        tasks_from: preflight

    - name: Order the hosts
      ansible.builtin.import_role:
        name: edgekube.fleet.edgekube
        tasks_from: order
