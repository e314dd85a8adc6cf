---
# Pods keep running while the agent restarts, so this playbook does not drain nodes.
- name: Find the remote agents that are offline
  hosts: "{{ groups | edgekube.fleet.members('agent') or '!all' }}"
  gather_facts: false
  tasks:
    # In a large fleet, some agents are always offline. They must not stop the upgrade of the others.
    - name: Find the remote agents that are offline
      ansible.builtin.group_by:
        key: edgekube_offline
      when: edgekube_tunnel | default(false) and 'not_ready' in group_names
      changed_when: false

- name: Check hosts and files
  ansible.builtin.import_playbook: preflight.yml
  vars: &online_hosts
    edgekube_skip_offline: true
    edgekube_only: "{{ groups | edgekube.fleet.members | reject('in', groups.edgekube_offline | default([])) | list }}"

- name: Prepare for a rollback
  hosts: "{{ edgekube_only or 'server' }}"
  vars: *online_hosts
  gather_facts: false
  become: true
  any_errors_fatal: true
  tasks:
    - name: Check that the host is in the cluster
      ansible.builtin.assert:
        that: ansible_facts.edgekube.node_of != '' or ansible_facts.edgekube.server_of != ''
        fail_msg: This host has not joined a cluster. Run edgekube.fleet.add_node, or exclude the host with --limit.
        quiet: true

    - name: Save a snapshot on each server
      edgekube.fleet.command:
        argv: [edgekube, backup, export, --yes, before-upgrade.snapshot, --kubeconfig=admin.kubeconfig]
        chdir: "{{ ansible_facts.edgekube.data_dir }}/server"
      when: ansible_facts.edgekube.server_is_running and ansible_facts.edgekube.version != edgekube_files.version
      changed_when: true

- name: Install the bundle's version
  ansible.builtin.import_playbook: converge.yml
  vars:
    edgekube_skip_offline: true
