---
- name: List the agents that were skipped
  hosts: "{{ groups.edgekube_offline | default('!all') }}"
  gather_facts: false
  tasks:
    - name: List the agents that were skipped
      ansible.builtin.debug:
        msg: "These agents were offline and were skipped: {{ ansible_play_hosts | join(', ') }}. Run the playbook again later."
      when: inventory_hostname == ansible_play_hosts[0]
