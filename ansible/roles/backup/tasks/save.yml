---
- name: Create directories that only their owner can read
  edgekube.fleet.file:
    path: "{{ item }}"
    state: directory
    mode: "0700"
  loop: ["{{ hostvars[edgekube_primary].backup_folder }}", "{{ backup_keys }}"]
  delegate_to: localhost
  when: inventory_hostname == edgekube_primary
  vars:
    ansible_become: false

# Run as the login user. With become, the fetch module would load each file completely into the board's memory.
- name: Create a temporary directory
  edgekube.fleet.tempfile:
    path: /var/tmp
    prefix: edgekube-
    state: directory
  register: backup_temporary
  vars:
    ansible_become: false

- name: Record the node that the volumes belong to
  ansible.builtin.set_fact:
    backup_node: "{{ edgekube_node_name }}"

- name: Create and download the backup
  block:
    - name: Save a snapshot
      edgekube.fleet.shell:
        cmd: edgekube snapshot save snapshot && edgekube snapshot key > key && sha256sum key && chown --reference=. snapshot key
        chdir: "{{ backup_temporary.path }}"
      environment: "{{ edgekube_own_environment }}"
      register: backup_snapshot
      changed_when: true
      when: inventory_hostname == edgekube_primary

    # tar exits with 1 if a pod changed a file while tar was reading it.
    - name: Archive the volumes
      edgekube.fleet.shell:
        cmd: |
          set -e
          for path in {{ backup_paths | map('quote') | join(' ') }}; do [ ! -e "$path" ] || realpath "$path"; done > paths
          {{ backup_tar | map('quote') | join(' ') }} --create --files-from="$PWD/paths" > volumes || [ $? = 1 ]
          chown --reference=. volumes
        chdir: "{{ backup_temporary.path }}"
      changed_when: true
      when: backup_volumes | bool

    - name: Fetch the files
      edgekube.fleet.fetch:
        src: "{{ backup_temporary.path }}/{{ item }}"
        dest: "{{ backup_destinations[item] }}"
        flat: true
      loop: "{{ (['volumes'] if backup_volumes | bool else []) + ([] if backup_snapshot is skipped else ['snapshot', 'key']) }}"
      register: backup_fetched
      vars:
        ansible_become: false
        # A node may be compromised, so its output is hashed before it becomes part of a path on the control node.
        backup_destinations:
          volumes: "{{ hostvars[edgekube_primary].backup_folder }}/volumes-{{ inventory_hostname }}.tar.gz"
          snapshot: "{{ hostvars[edgekube_primary].backup_folder }}/snapshot"
          key: "{{ backup_keys }}/{{ edgekube_context }}-{{ (backup_snapshot.stdout_lines | default(['']) | last | hash('sha256'))[:12] }}"
  always:
    - name: Remove the temporary directory
      edgekube.fleet.file:
        path: "{{ backup_temporary.path }}"
        state: absent

- name: Complete the backup
  when: inventory_hostname == edgekube_primary
  delegate_to: localhost
  vars:
    ansible_become: false
  block:
    - name: Write the table of contents
      ansible.builtin.template:
        src: contents.json.j2
        dest: "{{ backup_folder }}/contents.json"
        mode: "0600"

    - name: Mark this backup as the latest
      edgekube.fleet.file:
        src: "{{ backup_folder | basename }}"
        dest: "{{ backup_root }}/latest"
        state: link

    - name: Report the location of the backup
      ansible.builtin.debug:
        msg: "Saved {{ backup_folder }}. It cannot be restored without {{ backup_fetched.results[-1].dest }}, so keep a copy elsewhere."
