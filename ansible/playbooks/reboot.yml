---
- name: Gather facts about the fleet
  hosts: "{{ groups | edgekube.fleet.members or 'server' }}"
  gather_facts: false
  become: true
  any_errors_fatal: true
  vars:
    edgekube_handles_offline: true
  roles:
    - edgekube.fleet.edgekube
  tasks:
    - name: Order the hosts
      ansible.builtin.import_role:
        name: edgekube.fleet.edgekube
        tasks_from: order

- name: Reboot the servers one at a time
  hosts: "{{ hostvars.localhost.edgekube_order.servers | default('!all', true) }}"
  serial: 1
  gather_facts: false
  become: true
  any_errors_fatal: true
  tasks:
    - name: Wait until etcd can keep its quorum without this server
      ansible.builtin.import_role:
        name: edgekube.fleet.edgekube
        tasks_from: quorum

    - name: Reboot
      ansible.builtin.import_role:
        name: edgekube.fleet.edgekube
        tasks_from: reboot

- name: Reboot the agents in batches
  hosts: "{{ groups | edgekube.fleet.members('agent') | reject('in', groups.edgekube_offline | default([])) | list or '!all' }}"
  serial: "{{ hostvars.localhost.edgekube_order.batch | default(1) }}"
  gather_facts: false
  become: true
  any_errors_fatal: true
  vars:
    edgekube_handles_offline: true
  tasks:
    - name: Check that the agent is still online
      edgekube.fleet.command:
        argv: ["true"]
      changed_when: false

    - name: Skip an agent that is offline
      ansible.builtin.import_role:
        name: edgekube.fleet.edgekube
        tasks_from: skip_offline

    - name: Reboot
      ansible.builtin.import_role:
        name: edgekube.fleet.edgekube
        tasks_from: reboot

- name: List the agents that were skipped
  ansible.builtin.import_playbook: list_skipped.yml
