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
  vars:
    edgekube_handles_offline: true
  roles:
    - role: edgekube.fleet.board
      when: ansible_facts.edgekube_offline is undefined
    - role: edgekube.fleet.agent
      when: ansible_facts.edgekube_offline is undefined
  tasks:
    # `board_facts` and `package` run before any restart. If they cannot reach an agent, the playbook has not caused the outage.
    - name: Record whether the agent has stayed online
      ansible.builtin.group_by:
        key: "{{ 'edgekube_interrupted' if ansible_facts.edgekube_offline is defined else 'edgekube_finished' }}"
      when: ansible_facts.edgekube_offline | default('') not in ['board_facts', 'package']
      changed_when: false

    - name: Check that at most one agent was interrupted for every ten that have finished
      ansible.builtin.fail:
        msg: >-
          These agents went offline while the playbook changed them: {{ groups.edgekube_interrupted | join(', ') }}.
          The change may be the cause, so the playbook stops. If the outage has another cause, run the playbook again.
      when:
        - inventory_hostname in groups.edgekube_interrupted | default([])
        - groups.edgekube_interrupted | length > (groups.edgekube_finished | default([]) | length / 10) | round(0, 'ceil')

    - name: Skip an agent that is offline
      ansible.builtin.import_role:
        name: edgekube.fleet.edgekube
        tasks_from: skip_offline

- name: Configure all new agents at once
  hosts: "{{ hostvars.localhost.edgekube_order.new_agents | default('!all', true) }}"
  gather_facts: false
  become: true
  any_errors_fatal: true
  force_handlers: true
  roles:
    - edgekube.fleet.board
    - edgekube.fleet.agent

- name: List the agents that were skipped
  ansible.builtin.import_playbook: list_skipped.yml
