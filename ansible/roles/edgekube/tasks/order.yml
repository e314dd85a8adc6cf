---
# Later plays read their host lists from this fact. Stopped servers come before running ones, because the running
# ones need them for a quorum. The exception is a new cluster or one with a single server. There the primary server
# comes first, because the others cannot join until it has started etcd.
- name: Order the hosts
  ansible.builtin.set_fact:
    edgekube_order:
      servers: >-
        {{ (edgekube_founder + edgekube_down + ([] if edgekube_new_only | default(false) else edgekube_servers))
           | unique | select('in', ansible_play_hosts) | list }}
      joined_agents: "{{ [] if edgekube_new_only | default(false) else edgekube_joined }}"
      new_agents: "{{ ansible_play_hosts | reject('in', edgekube_servers + edgekube_joined) | list }}"
      batch: "{{ edgekube_batch | default([1, '25%']) }}"
  when: inventory_hostname == ansible_play_hosts[0]
  delegate_to: localhost
  delegate_facts: true
  vars:
    edgekube_facts: "{{ dict(ansible_play_hosts | zip(ansible_play_hosts | map('extract', hostvars, ['ansible_facts', 'edgekube']))) | dict2items }}"
    edgekube_down: "{{ edgekube_facts | rejectattr('value.server_is_running') | map(attribute='key') | select('in', edgekube_servers) | list }}"
    edgekube_founder: "{{ [edgekube_primary] if edgekube_down and edgekube_installed_servers | length < 2 else [] }}"
    edgekube_joined: "{{ edgekube_facts | selectattr('value.node_of') | map(attribute='key') | reject('in', edgekube_servers) | list }}"
