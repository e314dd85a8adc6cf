---
- name: Discard facts that the hosts have supplied before
  ansible.builtin.meta: clear_facts

- name: Gather facts
  edgekube.fleet.board_facts:

- name: Undo the changes that edgekube made
  when: ansible_facts.edgekube.version != ''
  block:
    - name: Restore the firmware and operating system settings
      edgekube.fleet.prepare:
        state: absent

    - name: Remove pods, services and data
      edgekube.fleet.services:
        state: absent

- name: Purge the packages
  edgekube.fleet.package:
    state: absent
  when: reset_packages | bool
