---
# plugins/plugin_utils/offline.py sets the fact.
- name: Record that the agent is offline
  ansible.builtin.group_by:
    key: edgekube_offline
  when: ansible_facts.edgekube_offline is defined
  changed_when: false

- name: Skip an agent that is offline
  ansible.builtin.meta: end_host
  when: edgekube_handles_offline | default(false) and inventory_hostname in groups.edgekube_offline | default([])
