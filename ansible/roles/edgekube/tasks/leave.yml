---
- name: Run the removal on a server that remains in the cluster
  environment: "{{ edgekube_primary_environment }}"
  delegate_to: "{{ edgekube_primary }}"
  block:
    - name: List the boards
      ansible.builtin.command:
        argv: [edgekube, board, list, --output=json]
      register: edgekube_boards
      changed_when: false
      check_mode: false

    # An unreachable host cannot report its node name, so use its settings, its address or its inventory name.
    - name: Find the host's node
      ansible.builtin.set_fact:
        edgekube_node_name: >-
          {{ edgekube_node_name if ansible_facts.edgekube is defined
             else edgekube_given.settings['node-name'] | default(edgekube_at_address[0] if edgekube_by_address else inventory_hostname) }}
        edgekube_member_names: "{{ edgekube_members | map(attribute='name') | list }}"
      vars:
        edgekube_members: "{{ (edgekube_boards.stdout | from_json).members }}"
        edgekube_address: "{{ hostvars[inventory_hostname].ansible_host | default(inventory_hostname) }}"
        edgekube_at_address: "{{ edgekube_members | selectattr('address', '==', edgekube_address) | map(attribute='name') | list }}"
        edgekube_by_address: "{{ edgekube_at_address | length == 1 and inventory_hostname not in edgekube_members | map(attribute='name') }}"

    - name: Check that the node of an unreachable host was found
      ansible.builtin.assert:
        that: ansible_facts.edgekube is defined or edgekube_is_server or edgekube_node_name in edgekube_member_names
        fail_msg: No node has this host's name or address. Find it with `edgekube board list`, then run `edgekube board remove NAME`.
        quiet: true

    - name: Drain the node
      ansible.builtin.import_tasks: drain.yml
      when: edgekube_node_name in edgekube_member_names and not allow_ungraceful_removal | default(false) | bool

    - name: Remove the board
      ansible.builtin.command:
        argv: [edgekube, board, remove, "{{ edgekube_node_name }}"]
      when: edgekube_node_name in edgekube_member_names
      changed_when: true

    - name: Remove the server from etcd
      ansible.builtin.command:
        argv: [edgekube, etcd, leave, "{{ edgekube_node_name }}"]
      when: edgekube_is_server and ansible_facts.edgekube.server_of | default('unknown') != ''
      changed_when: true
