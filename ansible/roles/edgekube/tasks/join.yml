---
- name: Wait until the board has joined, or asks for approval
  edgekube.fleet.board_facts:
  register: edgekube_joining
  until: edgekube_joining.ansible_facts.edgekube.node_of != '' or edgekube_joining.ansible_facts.edgekube.join_code != ''
  retries: "{{ edgekube_timeout | int // 2 }}"
  delay: 2

- name: Approve the board
  when: not ansible_facts.edgekube.node_of
  block:
    - name: Check that it may take over the Node of its name
      ansible.builtin.assert:
        that: edgekube_replace | bool
        fail_msg: >-
          {{ ansible_facts.edgekube.join_status }}
          If this is {{ edgekube_node_name }} with a new card, run again with -e edgekube_replace=true.
        quiet: true

    - name: Approve the code that the board shows
      ansible.builtin.command:
        argv: [edgekube, board, approve, --replace, --name, "{{ edgekube_node_name }}", "{{ ansible_facts.edgekube.join_code }}"]
      environment: "{{ edgekube_primary_environment }}"
      delegate_to: "{{ edgekube_primary }}"
      throttle: 4
      changed_when: true
