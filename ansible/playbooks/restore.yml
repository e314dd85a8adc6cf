---
- name: Check hosts and files
  ansible.builtin.import_playbook: preflight.yml
  vars:
    edgekube_restoring: true

- name: Restore the server
  hosts: "{{ groups | edgekube.fleet.members or 'server' }}"
  gather_facts: false
  become: true
  any_errors_fatal: true
  roles:
    - role: edgekube.fleet.edgekube
      vars:
        edgekube_handles_offline: true
  tasks:
    - name: Check that only one server has data
      ansible.builtin.assert:
        that: inventory_hostname == edgekube_primary or not ansible_facts.edgekube.server_of or edgekube_primary not in ansible_play_hosts
        fail_msg: This host is an additional server. Run edgekube.fleet.reset on it first.
        quiet: true

    - name: Check the variables, and that the server stays reachable while it is stopped
      ansible.builtin.assert:
        that: [restore_arguments is defined, not edgekube_tunnel]
        fail_msg: "Set restore_arguments. A restore stops the server's tunnel, so the inventory plugin needs `tunnel: agents`."
        quiet: true
      when: inventory_hostname == edgekube_primary

    - name: Run edgekube backup restore
      when: inventory_hostname == edgekube_primary and not ansible_check_mode
      block:
        - name: Create a private directory in memory
          edgekube.fleet.file:
            path: /run/edgekube-restore
            state: directory
            mode: "0700"

        - name: Upload the files
          edgekube.fleet.copy:
            src: "{{ item | expanduser | realpath }}"
            dest: /run/edgekube-restore/{{ item | basename }}
            mode: "0600"
          loop: "{{ restore_files | default([]) }}"
          diff: false

        - name: Install the package
          edgekube.fleet.package:
            bundle: "{{ edgekube_files }}"
            keep_version: "{{ edgekube_is_member }}"

        - name: Replace the server's state
          edgekube.fleet.command:
            argv: "{{ ['edgekube', 'backup', 'restore', '--restart', '--data-dir', ansible_facts.edgekube.data_dir ~ '/server'] + restore_arguments }}"
            chdir: /run/edgekube-restore
          changed_when: true
      always:
        - name: Remove the files
          edgekube.fleet.file:
            path: /run/edgekube-restore
            state: absent

- name: Start the cluster
  ansible.builtin.import_playbook: converge.yml
  vars:
    edgekube_replace: true
