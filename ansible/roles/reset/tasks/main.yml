---
- name: Gather facts
  edgekube.fleet.board_facts:

- name: Undo what the program has done
  when: ansible_facts.edgekube.version != ''
  block:
    - name: Restore firmware settings and system
      edgekube.fleet.prepare:
        state: absent

    - name: Remove pods, services and data
      edgekube.fleet.services:
        state: absent

- name: Purge the packages
  edgekube.fleet.package:
    state: absent
  when: reset_packages | bool
