---
# The agents come first, because a host that is reached through its agent needs a running server.
- name: Remove edgekube, its pods and all data from the agents
  hosts: "{{ groups | edgekube.fleet.members('agent') or '!all' }}"
  gather_facts: false
  become: true
  any_errors_fatal: true
  roles:
    - edgekube.fleet.reset

- name: Remove edgekube, its pods and all data from the servers
  hosts: "{{ groups | edgekube.fleet.members('server') or 'server' }}"
  gather_facts: false
  become: true
  any_errors_fatal: true
  roles:
    - edgekube.fleet.reset
