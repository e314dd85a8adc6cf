---
# The cluster upgrades its nodes, so this playbook connects only to the servers.
- name: Check the arguments
  hosts: "{{ groups | edgekube.fleet.members or 'server' }}"
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Check that the run has no limit
      ansible.builtin.fail:
        msg: An upgrade reaches all nodes of the cluster, so it accepts no --limit. To hold a node back, use `edgekube rollout pin`.
      when: ansible_limit is defined and inventory_hostname == ansible_play_hosts[0]

- name: Check the servers and files
  ansible.builtin.import_playbook: preflight.yml
  vars:
    edgekube_only: "{{ groups | edgekube.fleet.members('server') }}"

# The last server starts the rollout, so that the servers without an agent already have the new version.
- name: Upgrade the cluster
  hosts: "{{ groups | edgekube.fleet.members('server') or 'server' }}"
  serial: 1
  gather_facts: false
  become: true
  any_errors_fatal: true
  tasks:
    - name: Upgrade the cluster
      ansible.builtin.import_role:
        name: edgekube.fleet.edgekube
        tasks_from: upgrade
      environment: "{{ edgekube_own_environment }}"
