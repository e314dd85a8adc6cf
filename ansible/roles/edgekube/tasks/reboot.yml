---
- name: Drain the node
  ansible.builtin.import_tasks: drain.yml
  when: edgekube_drain | bool and ansible_facts.edgekube.node_of != ''

- name: Reboot
  edgekube.fleet.reboot:
    reboot_timeout: "{{ edgekube_timeout }}"
  # Skipping the node now would leave it cordoned.
  vars: &required
    edgekube_handles_offline: false

- name: Wait until the host is healthy
  ansible.builtin.import_tasks: wait.yml
  when: ansible_facts.edgekube.node_of != '' or ansible_facts.edgekube.server_is_running
  vars: *required

- name: Uncordon the node, unless it was cordoned before
  edgekube.fleet.command:
    argv: [edgekube, uncordon, "{{ edgekube_node_name }}"]
  environment: "{{ edgekube_primary_environment }}"
  delegate_to: "{{ edgekube_primary }}"
  throttle: 4
  when: edgekube_drained is not skipped and 'already cordoned' not in edgekube_drained.stdout
  register: edgekube_uncordoned
  # If kubectl is installed, edgekube runs it, and kubectl exits with 0 even if the server rejects the change.
  failed_when: edgekube_uncordoned.rc != 0 or 'uncordoned' not in edgekube_uncordoned.stdout
  changed_when: true
