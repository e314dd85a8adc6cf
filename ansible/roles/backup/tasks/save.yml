---
- name: Create folders that only their owner can read
  ansible.builtin.file:
    path: "{{ item }}"
    state: directory
    mode: "0700"
  loop: ["{{ hostvars[edgekube_primary].backup_folder }}", "{{ backup_keys }}"]
  delegate_to: localhost
  when: inventory_hostname == edgekube_primary
  vars:
    ansible_become: false

# As the login user: with become, fetch would hold a whole file in the board's memory.
- name: Create a temporary folder
  ansible.builtin.tempfile:
    path: /var/tmp
    prefix: edgekube-
    state: directory
  register: backup_temporary
  vars:
    ansible_become: false

- name: Save and fetch
  block:
    - name: Save a snapshot
      ansible.builtin.shell:
        cmd: edgekube snapshot save snapshot && edgekube snapshot key > key && sha256sum key && chown --reference=. snapshot key
        chdir: "{{ backup_temporary.path }}"
      environment: "{{ edgekube_own_environment }}"
      register: backup_snapshot
      changed_when: true
      when: inventory_hostname == edgekube_primary

    # tar ends with 1 when a pod has changed a file meanwhile.
    - name: Archive the volumes
      ansible.builtin.shell:
        cmd: |
          set -e
          for path in {{ backup_paths | map('quote') | join(' ') }}; do [ ! -e "$path" ] || realpath "$path"; done > paths
          {{ backup_tar | map('quote') | join(' ') }} --create --files-from="$PWD/paths" > volumes || [ $? = 1 ]
          chown --reference=. volumes
        chdir: "{{ backup_temporary.path }}"
      changed_when: true
      when: backup_volumes | bool

    - name: Fetch the files
      ansible.builtin.fetch:
        src: "{{ backup_temporary.path }}/{{ item }}"
        dest: "{{ backup_destinations[item] }}"
        flat: true
      loop: "{{ (['volumes'] if backup_volumes | bool else []) + ([] if backup_snapshot is skipped else ['snapshot', 'key']) }}"
      register: backup_fetched
      vars:
        ansible_become: false
        # Nothing that a board says becomes a path here unchecked.
        backup_destinations:
          volumes: "{{ hostvars[edgekube_primary].backup_folder }}/volumes-{{ inventory_hostname }}.tar.gz"
          snapshot: "{{ hostvars[edgekube_primary].backup_folder }}/snapshot"
          key: "{{ backup_keys }}/{{ edgekube_context }}-{{ (backup_snapshot.stdout_lines | default(['']) | last | hash('sha256'))[:12] }}"
  always:
    - name: Remove the temporary folder
      ansible.builtin.file:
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

    - name: Mark it as the latest
      ansible.builtin.file:
        src: "{{ backup_folder | basename }}"
        dest: "{{ backup_root }}/latest"
        state: link

    - name: Report where it is
      ansible.builtin.debug:
        msg: "Saved {{ backup_folder }}. It cannot be restored without {{ backup_fetched.results[-1].dest }}: keep a copy elsewhere."
