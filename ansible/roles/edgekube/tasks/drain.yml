---
- name: Drain the node
  edgekube.fleet.command:
    argv: "{{ ['edgekube', 'drain', '--timeout=' ~ edgekube_timeout ~ 's'] + edgekube_drain_flags + [edgekube_node_name] }}"
  environment: "{{ edgekube_primary_environment }}"
  delegate_to: "{{ edgekube_primary }}"
  throttle: 4
  register: edgekube_drained
  changed_when: true
