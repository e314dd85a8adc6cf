---
# Installs the inventory's hosts that are not in the cluster yet; with -e node=HOST[,HOST] it looks at no other agent.
- name: Check hosts and files
  ansible.builtin.import_playbook: preflight.yml
  vars:
    edgekube_only: "{{ node | default(groups | edgekube.fleet.members) }}"
    edgekube_new_only: true

- name: Install the new hosts
  ansible.builtin.import_playbook: converge.yml
