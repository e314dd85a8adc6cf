---
- name: Install the agent
  ansible.builtin.import_role:
    name: edgekube.fleet.edgekube
    tasks_from: install
  vars:
    edgekube_role_settings:
      role: agent
      server: "{{ edgekube_url }}"
      node-name: "{{ edgekube_node_name }}"
    edgekube_token_flags: "{{ [] if ansible_facts.edgekube.node_of else ['--uses=1', '--node-name=' ~ edgekube_node_name] }}"
