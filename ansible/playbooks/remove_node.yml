---
# -e node=HOST[,HOST], and as in kubespray -e reset_nodes=false -e allow_ungraceful_removal=true for a dead one.
- name: Check the arguments
  hosts: localhost
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Check that the hosts are known, and that a server stays
      ansible.builtin.assert:
        that:
          - (node | default('')).split(',') is subset(groups | edgekube.fleet.members)
          - groups | edgekube.fleet.members('server') is not subset(node.split(','))
        fail_msg: Name hosts of the inventory by -e node=HOST[,HOST]. The last server is removed by edgekube.fleet.reset.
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
    - name: Look at the host and the servers
      ansible.builtin.import_role:
        name: edgekube.fleet.edgekube
      ignore_unreachable: "{{ allow_ungraceful_removal | default(false) | bool }}"
      any_errors_fatal: false

    - name: Take it out of the cluster
      ansible.builtin.import_role:
        name: edgekube.fleet.edgekube
        tasks_from: leave

    - name: Remove edgekube from it
      ansible.builtin.include_role:
        name: edgekube.fleet.reset
      when: reset_nodes | default(true) | bool and ansible_facts.edgekube is defined
