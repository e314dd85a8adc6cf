---
- name: Find each host's files in the bundle
  ansible.builtin.set_fact:
    edgekube_files: >-
      {{ lookup('edgekube.fleet.bundle', edgekube_bundle, version=edgekube_version,
                architecture=ansible_facts.edgekube.architecture, release=ansible_facts.edgekube.release)
         | combine({'keyring': edgekube_keyring or hostvars[edgekube_primary].edgekube_keyring | default('')
                               or lookup('ansible.builtin.env', 'EDGEKUBE_KEYRING')}) }}
    edgekube_is_new_cluster: "{{ edgekube_installed_servers | length == 0 and not edgekube_restoring | default(false) }}"
    edgekube_chosen_name: "{{ edgekube_node_name }}"

- name: Check the fleet
  when: inventory_hostname == ansible_play_hosts[0]
  vars:
    edgekube_hosts: "{{ ansible_play_hosts | map('extract', hostvars, ['ansible_facts', 'edgekube']) | list }}"
    edgekube_names: "{{ ansible_play_hosts | map('extract', hostvars, 'edgekube_chosen_name') | list }}"
  block:
    - name: Check that a cluster exists or that a new one can be created
      ansible.builtin.assert:
        that:
          - edgekube_servers | length > 0
          - edgekube_installed_servers | length > 0 or edgekube_servers is subset(ansible_play_hosts)
          - >-
            edgekube_installed_servers | length > 0 or edgekube_restoring | default(false)
            or edgekube_hosts | selectattr('node_of') | list == []
        fail_msg: >-
          No host in the group "server" has a cluster. To create one, include all servers in the run, and use only hosts
          that have not joined a cluster. If the server's SD card was lost, run edgekube.fleet.restore.
          To start over, run edgekube.fleet.reset.
        quiet: true

    - name: Check that no two hosts have the same node name
      ansible.builtin.assert:
        that: edgekube_names | unique | length == edgekube_names | length
        fail_msg: >-
          Hosts have the same name: {{ dict(ansible_play_hosts | zip(edgekube_names)) }}.
          Rename them in the inventory, or set node-name in edgekube_settings.
        quiet: true

    - name: Check the bundle and the edgekube executable on the control node
      edgekube.fleet.command:
        argv: >-
          {{ [edgekube_program]
             + (['admin', 'bundle', '--verify', item.folder, '--keyring', item.keyring | expanduser] if item.keyring
                else ['admin', 'bundle', '--verify', item.folder] if item.repository else ['--version']) }}
      loop: "{{ ansible_play_hosts | map('extract', hostvars, 'edgekube_files') | unique }}"
      loop_control:
        label: "{{ item.folder }}"
      delegate_to: localhost
      vars:
        ansible_become: false
      register: edgekube_verified
      # Later tasks compare each file with the checksums that have this digest.
      failed_when: edgekube_verified.rc != 0 or (item.keyring != '' and item.digest not in edgekube_verified.stdout)
      changed_when: false
      check_mode: false

- name: Check each host
  ansible.builtin.fail:
    msg: "{{ edgekube_problems | select | join(' ') }}"
  when: edgekube_problems is any
  vars:
    edgekube_clusters: "{{ [ansible_facts.edgekube.server_of, ansible_facts.edgekube.node_of, edgekube_primary_facts.server_of] }}"
    edgekube_next: "{{ (edgekube_sources | edgekube.fleet.settings(kept=edgekube_kept_settings)).settings }}"
    edgekube_next_ports: "{{ edgekube_next['ssh-ports'] | default('none' if edgekube_next.profile | default('') == 'hardened' else 22) }}"
    edgekube_ssh_port: "{{ ansible_port | default(22) | string }}"
    edgekube_conflicts: "{{ edgekube_cluster_keys | select('in', edgekube_given.settings) | list }}"
    edgekube_problems:
      - >-
        {{ '`edgekube node config` has changed these settings, so remove them from the inventory of this host: '
           ~ edgekube_conflicts | join(', ') if edgekube_conflicts else '' }}
      - >-
        {{ 'This host belongs to a different cluster than ' ~ edgekube_primary ~ '. Run edgekube.fleet.reset on it first.'
           if edgekube_clusters | select | unique | length > 1 else '' }}
      - >-
        {{ 'This host reports that it has joined as ' ~ ansible_facts.edgekube.node_name ~ ', but the inventory names it '
           ~ edgekube_node_name ~ '. If `edgekube node list` confirms the report, rename the host or set node-name in its edgekube_settings.'
           if ansible_facts.edgekube.node_name not in ['', edgekube_node_name | string] else '' }}
      - >-
        {{ 'This host is a server, but it is not in the group "server". Move it there, or run edgekube.fleet.remove_node.'
           if ansible_facts.edgekube.server_of and not edgekube_is_server else '' }}
      - >-
        {{ 'Multiple servers and apiserver_endpoint require etcd. Create the bundle with --include etcd-server, or install that package.'
           if edgekube_needs_etcd and not ansible_facts.edgekube.has_etcd and 'etcd-server' not in edgekube_files.included else '' }}
      - >-
        {{ 'These settings would turn off SSH through the agent, which Ansible uses to reach this host. Add ssh-ports: '
           ~ edgekube_ssh_port ~ ' to its edgekube_settings.'
           if edgekube_tunnel and edgekube_ssh_port not in edgekube_next_ports | string | regex_findall('[0-9]+') else '' }}
      - >-
        {{ extra_manifests | default([]) | reject('file') | map('regex_replace', '^', 'extra_manifests: no file ') | join(' ') }}

- name: List the k3s settings that are ignored
  ansible.builtin.debug:
    msg: "Ignored: {{ edgekube_ignored | join(', ') }}"
  when: edgekube_ignored | length > 0
  vars:
    edgekube_ignored: >-
      {{ edgekube_given.ignored
         + (query('ansible.builtin.varnames', edgekube_ignored_variables) if inventory_hostname == ansible_play_hosts[0] else []) }}
