---
- name: Check hosts and files
  ansible.builtin.import_playbook: preflight.yml

- name: Configure the fleet to match the inventory
  ansible.builtin.import_playbook: converge.yml
