---
# Install the hosts in the inventory that have not joined the cluster yet.
# With -e node=HOST[,HOST], the playbook does not connect to any other agent.
- name: Check hosts and files
  ansible.builtin.import_playbook: preflight.yml
  vars:
    edgekube_only: "{{ node | default(groups | edgekube.fleet.members) }}"
    edgekube_new_only: true

- name: Install the new hosts
  ansible.builtin.import_playbook: converge.yml
