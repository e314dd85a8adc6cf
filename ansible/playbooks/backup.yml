---
- name: Fetch a backup
  hosts: "{{ groups | edgekube.fleet.members or 'server' }}"
  gather_facts: false
  become: true
  any_errors_fatal: true
  pre_tasks:
    - name: Discard facts that could override backup_volumes
      ansible.builtin.meta: clear_facts

    - name: Skip the agents unless volumes are backed up
      ansible.builtin.meta: end_host
      when: not backup_volumes | bool and not edgekube_is_server
  roles:
    - role: edgekube.fleet.edgekube
      vars:
        edgekube_handles_offline: true
    - edgekube.fleet.backup

- name: List the agents that were skipped
  ansible.builtin.import_playbook: list_skipped.yml
