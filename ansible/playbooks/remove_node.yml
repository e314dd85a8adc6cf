---
# Remove the hosts in -e node=HOST[,HOST] from the cluster.
# For an unreachable host, add -e reset_nodes=false -e allow_ungraceful_removal=true, as in Kubespray.
- name: Check the arguments
  hosts: localhost
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Check that the hosts are in the inventory and that a server remains
      ansible.builtin.assert:
        that:
          - (node | default('')).split(',') is subset(groups | edgekube.fleet.members)
          - groups | edgekube.fleet.members('server') is not subset(node.split(','))
        fail_msg: Specify hosts from the inventory with -e node=HOST[,HOST]. To remove the last server, run edgekube.fleet.reset.
        quiet: true

- name: Remove the hosts, one at a time
  hosts: "{{ node | default('!all') }}"
  serial: 1
  gather_facts: false
  become: true
  any_errors_fatal: true
  vars:
    edgekube_leaving: "{{ node.split(',') }}"
  tasks:
    - name: Gather facts about the host and the servers
      ansible.builtin.import_role:
        name: edgekube.fleet.edgekube
      ignore_unreachable: "{{ allow_ungraceful_removal | default(false) | bool }}"
      any_errors_fatal: false

    - name: Remove the host from the cluster
      ansible.builtin.import_role:
        name: edgekube.fleet.edgekube
        tasks_from: leave

    - name: Uninstall edgekube from the host
      ansible.builtin.include_role:
        name: edgekube.fleet.reset
      when: not edgekube_tunnel and reset_nodes | default(true) | bool and ansible_facts.edgekube is defined
