---
- name: Wait until the node has joined or has requested approval
  edgekube.fleet.board_facts:
  register: edgekube_joining
  until: edgekube_joining.ansible_facts.edgekube.node_of != '' or edgekube_joining.ansible_facts.edgekube.join_code != ''
  retries: "{{ edgekube_timeout | int // 2 }}"
  delay: 2

- name: Approve the join request
  when: not ansible_facts.edgekube.node_of
  block:
    - name: Check that the host may replace the existing Node with its name
      ansible.builtin.assert:
        that: edgekube_replace | bool
        fail_msg: >-
          {{ ansible_facts.edgekube.join_status }}
          If this is {{ edgekube_node_name }} with a new SD card, run the playbook again with -e edgekube_replace=true.
        quiet: true

    - name: Approve the code that the board shows
      edgekube.fleet.command:
        argv: [edgekube, node, approve, --replace, --name, "{{ edgekube_node_name }}", "{{ ansible_facts.edgekube.join_code }}"]
      environment: "{{ edgekube_primary_environment }}"
      delegate_to: "{{ edgekube_primary }}"
      throttle: 4
      changed_when: true
      register: edgekube_approved

    - name: Show the volumes that were on the previous board
      ansible.builtin.debug:
        msg: "{{ edgekube_approved.stdout.splitlines()[2:] }}"
      when: "'edgekube volume list' in edgekube_approved.stdout | default('')"
