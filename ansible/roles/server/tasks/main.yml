---
# A stolen disk holds the SSH host key, so the report of a host that it needs a token proves nothing.
- name: Check that the host may receive the keys of the cluster
  ansible.builtin.assert:
    that: edgekube_is_new_cluster | default(false) | bool or inventory_hostname in server_named_hosts
    fail_msg: >-
      This host would join as a server and receive all keys of the cluster. If it was stolen, delete it from the inventory.
      Otherwise, name each joining server, as in -e node={{ inventory_hostname }}.
    quiet: true
  when: server_is_joining

- name: Install the server
  ansible.builtin.import_role:
    name: edgekube.fleet.edgekube
    tasks_from: install
  vars:
    edgekube_role_settings: "{{ server_settings | combine(server_optional_settings | dict2items | selectattr('value') | items2dict) }}"
    edgekube_token_flags: "{{ ['--role=server', '--uses=1'] if server_is_joining else [] }}"

- name: Create the manifests directory
  edgekube.fleet.file:
    path: "{{ ansible_facts.edgekube.data_dir }}/server/manifests"
    state: directory
    mode: "0700"
  when: extra_manifests is defined or metal_lb_ip_range is defined

- name: Send the extra manifests
  edgekube.fleet.copy:
    src: "{{ item | realpath }}"
    dest: "{{ ansible_facts.edgekube.data_dir }}/server/manifests/{{ item | basename }}"
    mode: "0600"
  loop: "{{ extra_manifests | default([]) }}"

- name: Write the address pool for LoadBalancer Services
  edgekube.fleet.copy:
    content: "{{ server_address_pool | to_nice_yaml }}"
    dest: "{{ ansible_facts.edgekube.data_dir }}/server/manifests/address-pool.yaml"
    mode: "0600"
  when: metal_lb_ip_range is defined

- name: Add a kubeconfig context for the login user
  edgekube.fleet.command:
    argv: [edgekube, user, kubeconfig, --merge, --data-dir, "{{ ansible_facts.edgekube.data_dir }}"]
  register: server_user_context
  changed_when: "' written to ' in server_user_context.stdout"
  when: user_kubectl | default(false) | bool

- name: Add a kubeconfig context on the control node
  ansible.builtin.import_role:
    name: edgekube.fleet.edgekube
    tasks_from: kubeconfig
  when:
    - inventory_hostname == ansible_play_hosts_all[-1]
    - not edgekube_kept_settings
    - ansible_facts.edgekube.server_of != '' or not ansible_check_mode
