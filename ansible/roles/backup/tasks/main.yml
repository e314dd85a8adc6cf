---
- name: Name the backup
  ansible.builtin.set_fact:
    backup_folder: "{{ backup_root }}/{{ backup_name or now(utc=true, fmt='%Y%m%dT%H%M%SZ') }}"
  when: inventory_hostname == edgekube_primary

- name: Check that a server is in the run, and that no backup is overwritten
  ansible.builtin.assert:
    that:
      - edgekube_primary in ansible_play_hosts and edgekube_primary in edgekube_installed_servers
      - (hostvars[edgekube_primary].backup_folder ~ '/contents.json') is not exists
    quiet: true

- name: Save the backup
  ansible.builtin.include_tasks: save.yml
  when: not ansible_check_mode and (backup_volumes | bool or inventory_hostname == edgekube_primary)
