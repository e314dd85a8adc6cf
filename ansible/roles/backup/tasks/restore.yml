---
- name: Read the table of contents
  ansible.builtin.set_fact:
    backup_folder: "{{ backup_root }}/{{ backup_name or 'latest' }}"
    backup_contents: "{{ lookup('ansible.builtin.file', [backup_root, backup_name or 'latest', 'contents.json'] | path_join) | from_json }}"

- name: Check that the backup belongs to this cluster and that only one server has data
  ansible.builtin.assert:
    that:
      - "[ansible_facts.edgekube.server_of, ansible_facts.edgekube.node_of] is subset(['', backup_contents.cluster])"
      - inventory_hostname == edgekube_primary or not ansible_facts.edgekube.server_of or edgekube_primary not in ansible_play_hosts
    fail_msg: This host belongs to a different cluster than the backup, or is an additional server. Run edgekube.fleet.reset on it first.
    quiet: true

- name: Check that the server stays reachable while it is stopped
  ansible.builtin.assert:
    that: inventory_hostname != edgekube_primary or not edgekube_tunnel
    fail_msg: "A restore stops the server and its tunnel. Set `tunnel: agents` for the inventory plugin."
    quiet: true

# A node that is still in the cluster keeps its volumes, because they are newer than the backup.
- name: Verify the checksums of the backup files for this host
  ansible.builtin.stat:
    # With a directory in the name, a forged backup could supply the key that authenticates its snapshot.
    path: "{{ backup_keys if item.kind == 'key' else backup_folder }}/{{ item.name | basename }}"
    follow: true
  loop: >-
    {{ (backup_contents.files | rejectattr('kind', '==', 'volumes') | list if inventory_hostname == edgekube_primary else [])
       + ([] if ansible_facts.edgekube.node_of else backup_volume_files) }}
  loop_control:
    label: "{{ backup_keys if item.kind == 'key' else backup_folder }}/{{ item.name | basename }}"
  register: backup_checked
  failed_when: backup_checked.stat.checksum | default('') != item.sha1 or backup_volume_files | length > 1
  delegate_to: localhost
  vars:
    ansible_become: false
    backup_volume_files: "{{ backup_contents.files | selectattr('kind', '==', 'volumes') | selectattr('node', '==', edgekube_node_name) | list }}"

- name: Restore the files
  ansible.builtin.include_tasks: put_back.yml
  when: backup_checked.results | length > 0 and not ansible_check_mode
