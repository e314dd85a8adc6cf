---
- name: Remove edgekube, its pods and all data
  hosts: "{{ groups | edgekube.fleet.members or 'server' }}"
  gather_facts: false
  become: true
  any_errors_fatal: true
  roles:
    - edgekube.fleet.reset
