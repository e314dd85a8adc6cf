---
- name: Drain the node from a server that remains in the cluster
  environment: "{{ edgekube_primary_environment }}"
  delegate_to: "{{ edgekube_primary }}"
  block:
    - name: List the boards
      edgekube.fleet.command:
        argv: [edgekube, node, list, --output=json]
      register: edgekube_boards
      changed_when: false
      check_mode: false

    - name: Record the names of the nodes, and the volumes on the host's node
      ansible.builtin.set_fact:
        edgekube_member_names: "{{ (edgekube_boards.stdout | from_json)['items'] | map(attribute='name') | list }}"
        edgekube_node_volumes: >-
          {{ (edgekube_boards.stdout | from_json)['items'] | selectattr('name', 'eq', edgekube_node_name)
             | map(attribute='volumes', default=[]) | flatten }}

    - name: Check that the host's node was found
      ansible.builtin.assert:
        that: >-
          edgekube_node_name in edgekube_member_names
          or ansible_facts.edgekube.node_name | default('' if edgekube_is_server else none) in ['', edgekube_node_name]
        fail_msg: >-
          No node is named {{ edgekube_node_name }}. Find this host's node with `edgekube node list`,
          and set node-name in its edgekube_settings.
        quiet: true

    - name: Check that the node holds no data of volumes
      ansible.builtin.assert:
        that: edgekube_node_volumes | length == 0 or edgekube_abandon_volumes | bool
        fail_msg: >-
          {{ edgekube_node_name }} holds the data of these volumes: {{ edgekube_node_volumes | join(', ') }}.
          Move each with `edgekube volume move`. To give up the data on this host instead,
          run the playbook again with -e edgekube_abandon_volumes=true.
        quiet: true

    - name: Drain the node
      ansible.builtin.import_tasks: drain.yml
      when: edgekube_node_name in edgekube_member_names and not allow_ungraceful_removal | default(false) | bool

# The tunnel ends when the node leaves the cluster.
- name: Uninstall edgekube from a host that is reached through its agent
  ansible.builtin.include_role:
    name: edgekube.fleet.reset
  when: edgekube_tunnel and reset_nodes | default(true) | bool and ansible_facts.edgekube is defined

- name: Run the removal on a server that remains in the cluster
  environment: "{{ edgekube_primary_environment }}"
  delegate_to: "{{ edgekube_primary }}"
  block:
    - name: Remove the board
      edgekube.fleet.command:
        argv: "{{ ['edgekube', 'node', 'remove', edgekube_node_name] + (['--yes'] if edgekube_node_volumes else []) }}"
      when: edgekube_node_name in edgekube_member_names
      changed_when: true

    - name: Remove the server from etcd
      edgekube.fleet.command:
        argv: [edgekube, admin, etcd, remove, "{{ edgekube_node_name }}"]
      when: edgekube_is_server and ansible_facts.edgekube.server_of | default('unknown') != ''
      changed_when: true
