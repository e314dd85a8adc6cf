---
# Facts from the fact cache or from an earlier playbook would override the variables of the inventory.
- name: Discard facts that the hosts have supplied before
  ansible.builtin.meta: clear_facts

- name: Gather facts
  edgekube.fleet.board_facts:
    data_dir: "{{ edgekube_given.settings['data-dir'] | default(omit) }}"

- name: Skip an agent that is offline
  ansible.builtin.import_tasks: skip_offline.yml

- name: Gather facts of the servers outside this run
  edgekube.fleet.board_facts:
  loop: "{{ edgekube_servers | difference(ansible_play_hosts_all + edgekube_leaving | default([])) }}"
  when: inventory_hostname == ansible_play_hosts[0]
  delegate_to: "{{ item }}"
  delegate_facts: true
  ignore_unreachable: true
  # Without this, an unreachable server would still end the play, and Ansible would report success.
  any_errors_fatal: false
