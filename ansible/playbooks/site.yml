---
- name: Check hosts and files
  ansible.builtin.import_playbook: preflight.yml

- name: Make the fleet as the inventory says
  ansible.builtin.import_playbook: converge.yml
