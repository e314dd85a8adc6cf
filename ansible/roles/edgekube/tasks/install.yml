---
# The caller sets edgekube_role_settings and edgekube_token_flags. The flags are empty if the host needs no token.
- name: Create a join token
  edgekube.fleet.command:
    argv: "{{ ['edgekube', 'token', 'add', '--ttl=1h', '--description=for ' ~ inventory_hostname] + edgekube_token_flags }}"
  environment: "{{ edgekube_primary_environment }}"
  delegate_to: "{{ edgekube_primary }}"
  # Limit concurrency, because the server is a small board and sshd allows only ten sessions by default.
  throttle: 4
  when: edgekube_token_flags | length > 0 and not ansible_check_mode
  register: edgekube_token
  changed_when: true
  failed_when: false
  no_log: true

- name: Report why the token could not be created
  ansible.builtin.fail:
    msg: "{{ edgekube_primary }}: {{ edgekube_token.stderr or edgekube_token.msg }}"
  when: edgekube_token.rc | default(0) != 0

- name: Install settings and services
  edgekube.fleet.services:
    program: "{{ board_package.program | default(omit) }}"
    settings: "{{ edgekube_merged.settings | combine(edgekube_cluster_settings) }}"
    change_id: "ansible-{{ 1000000000000 | random }}"
    token: "{{ edgekube_token.stdout | default(edgekube_check_mode_token if edgekube_token_flags else omit) }}"
  vars:
    # The role derives these settings from the inventory's addresses, which a remote site may be unable to reach.
    edgekube_derived: "{{ ['role', 'server', 'tls-san', 'node-name'] if edgekube_kept_settings else [] }}"
    edgekube_base: "{{ edgekube_role_settings | dict2items | rejectattr('key', 'in', edgekube_derived + edgekube_cluster_keys) | items2dict }}"
    edgekube_merged: "{{ ([edgekube_base] + edgekube_sources) | edgekube.fleet.settings(kept=edgekube_kept_settings) }}"
    edgekube_reconnect_seconds: "{{ edgekube_timeout if edgekube_tunnel else 0 }}"
    # Check mode creates no token. This one names the cluster's first CA, if there is one yet, and contains no secret.
    edgekube_check_mode_token: "edge1::{{ edgekube_primary_facts.server_of or '0' * 64 }}"

- name: Set up the node
  when: edgekube_runs_agent
  block:
    - name: Write the registry configuration
      edgekube.fleet.copy:
        content: "{{ registries_config_yaml }}"
        dest: /etc/edgekube/registries.yaml
        mode: "0600"
      when: registries_config_yaml | default('', true) | length > 0
      diff: false

    # Without this, a rollback to an earlier bundle would keep the newer image with the same name.
    - name: Delete the checksums of archives that are no longer in the bundle
      edgekube.fleet.file:
        path: "{{ ansible_facts.edgekube.data_dir }}/agent/imported/{{ item }}"
        state: absent
      loop: "{{ ansible_facts.edgekube.images | reject('in', edgekube_files.images | default({})) }}"
      when: edgekube_files.images | default({}) | length > 0

    - name: Import images
      ansible.builtin.include_tasks: image.yml
      loop: "{{ edgekube_files.images | default({}) | dict2items | rejectattr('key', 'in', ansible_facts.edgekube.images) }}"
      loop_control:
        loop_var: edgekube_image
        label: "{{ edgekube_image.value | basename }}"

    - name: Join the cluster
      ansible.builtin.include_tasks: join.yml
      when: not ansible_facts.edgekube.node_of and not ansible_check_mode

- name: Wait until the host is healthy
  ansible.builtin.import_tasks: wait.yml
