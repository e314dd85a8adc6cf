---
- name: Create a temporary directory
  edgekube.fleet.tempfile:
    path: /var/tmp
    prefix: edgekube-
    state: directory
  register: backup_temporary

- name: Upload and unpack the backup
  block:
    - name: Upload the files
      edgekube.fleet.copy:
        src: "{{ item.stat.path }}"
        dest: "{{ backup_temporary.path }}/{{ item.item.kind }}"
        mode: "0600"
        decrypt: false
      loop: "{{ backup_checked.results }}"
      loop_control:
        label: "{{ item.item.name }}"
      diff: false

    - name: Unpack the volumes
      edgekube.fleet.command:
        argv: "{{ backup_tar + ['--extract', '--file', backup_temporary.path ~ '/volumes'] }}"
        removes: "{{ backup_temporary.path }}/volumes"

    - name: Restore the snapshot
      when: inventory_hostname == edgekube_primary
      block:
        - name: Install the package
          edgekube.fleet.package:
            bundle: "{{ edgekube_files }}"

        - name: Stop the server
          edgekube.fleet.systemd_service:
            name: edgekube-server
            state: stopped
          when: edgekube_present_settings.role | default('agent') != 'agent'

        - name: Replace the server's state
          edgekube.fleet.command:
            argv: [edgekube, snapshot, restore, snapshot, --key-file=key, --data-dir, "{{ ansible_facts.edgekube.data_dir }}/server"]
            chdir: "{{ backup_temporary.path }}"
          changed_when: true
  always:
    - name: Remove the temporary directory
      edgekube.fleet.file:
        path: "{{ backup_temporary.path }}"
        state: absent
