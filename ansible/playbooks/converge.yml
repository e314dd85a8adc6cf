---
- name: Configure the servers one at a time
  hosts: "{{ hostvars.localhost.edgekube_order.servers | default('!all', true) }}"
  serial: 1
  gather_facts: false
  become: true
  any_errors_fatal: true
  force_handlers: true
  pre_tasks:
    - name: Wait until etcd can keep its quorum without this server
      ansible.builtin.import_role:
        name: edgekube.fleet.edgekube
        tasks_from: quorum
  roles:
    - edgekube.fleet.board
    - edgekube.fleet.server

- name: Configure the existing agents in batches
  hosts: "{{ hostvars.localhost.edgekube_order.joined_agents | default('!all', true) }}"
  serial: "{{ hostvars.localhost.edgekube_order.batch | default(1) }}"
  gather_facts: false
  become: true
  any_errors_fatal: true
  force_handlers: true
  roles:
    - edgekube.fleet.board
    - edgekube.fleet.agent

- name: Configure all new agents at once
  hosts: "{{ hostvars.localhost.edgekube_order.new_agents | default('!all', true) }}"
  gather_facts: false
  become: true
  any_errors_fatal: true
  force_handlers: true
  roles:
    - edgekube.fleet.board
    - edgekube.fleet.agent
