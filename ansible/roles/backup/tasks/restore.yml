---
- name: Read the table of contents
  ansible.builtin.set_fact:
    backup_folder: "{{ backup_root }}/{{ backup_name or 'latest' }}"
    backup_contents: "{{ lookup('ansible.builtin.file', [backup_root, backup_name or 'latest', 'contents.json'] | path_join) | from_json }}"

- name: Check that the backup is of this cluster, and that only one server has a state
  ansible.builtin.assert:
    that:
      - "[ansible_facts.edgekube.server_of, ansible_facts.edgekube.node_of] is subset(['', backup_contents.cluster])"
      - inventory_hostname == edgekube_primary or not ansible_facts.edgekube.server_of or edgekube_primary not in ansible_play_hosts
    fail_msg: This host is in another cluster than the backup's, or is a further server; run edgekube.fleet.reset on it first.
    quiet: true

# A board that still has its card keeps its volumes: they are newer.
- name: Check the host's files
  ansible.builtin.stat:
    path: "{{ backup_keys if item.kind == 'key' else backup_folder }}/{{ item.name }}"
    follow: true
  loop: >-
    {{ (backup_contents.files | rejectattr('kind', '==', 'volumes') | list if inventory_hostname == edgekube_primary else [])
       + ([] if ansible_facts.edgekube.node_of else backup_volume_files) }}
  loop_control:
    label: "{{ backup_keys if item.kind == 'key' else backup_folder }}/{{ item.name }}"
  register: backup_checked
  failed_when: backup_checked.stat.checksum | default('') != item.sha1 or backup_volume_files | length > 1
  delegate_to: localhost
  vars:
    ansible_become: false
    backup_volume_files: "{{ backup_contents.files | selectattr('kind', '==', 'volumes') | selectattr('node', '==', edgekube_node_name) | list }}"

- name: Put the files back
  ansible.builtin.include_tasks: put_back.yml
  when: backup_checked.results | length > 0 and not ansible_check_mode
