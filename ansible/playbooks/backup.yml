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
    - edgekube.fleet.edgekube
    - edgekube.fleet.backup
