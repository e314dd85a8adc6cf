---
- name: Wait until the host is healthy
  edgekube.fleet.wait:
    node: "{{ edgekube_node_name if edgekube_runs_agent else omit }}"
    etcd: "{{ edgekube_needs_etcd }}"
    timeout: "{{ edgekube_timeout }}"
  environment: "{{ edgekube_own_environment if edgekube_is_server else edgekube_primary_environment }}"
  delegate_to: "{{ inventory_hostname if edgekube_is_server else edgekube_primary }}"
  throttle: 4
  when: not ansible_check_mode
