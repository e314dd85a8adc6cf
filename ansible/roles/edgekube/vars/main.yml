---
edgekube_servers: "{{ groups | edgekube.fleet.members('server') }}"
edgekube_is_server: "{{ inventory_hostname in edgekube_servers }}"
edgekube_is_member: "{{ ansible_facts.edgekube.node_of != '' or ansible_facts.edgekube.server_of != '' }}"
edgekube_is_optional: "{{ edgekube_skip_offline | bool and not edgekube_is_server }}"
edgekube_needs_etcd: "{{ edgekube_is_server and (edgekube_servers | length > 1 or apiserver_endpoint is defined) }}"
edgekube_installed_servers: >-
  {{ edgekube_servers | map('extract', hostvars)
     | selectattr('ansible_facts.edgekube.server_of', 'defined') | selectattr('ansible_facts.edgekube.server_of')
     | map(attribute='inventory_hostname') | list }}
# The server that creates tokens and runs API commands. Servers that already have data are preferred,
# so that a first server with a freshly flashed SD card does not create a second cluster.
edgekube_primary: "{{ (edgekube_installed_servers + edgekube_servers) | reject('in', edgekube_leaving | default([])) | first }}"
edgekube_primary_facts: "{{ hostvars[edgekube_primary].ansible_facts.edgekube }}"
edgekube_primary_address: >-
  {{ hostvars[edgekube_primary].edgekube_address | default(hostvars[edgekube_primary].ansible_host) | default(edgekube_primary) }}
edgekube_primary_port: "{{ api_port | default((edgekube_primary_facts.config | from_yaml or {}).port | default(6443)) | int }}"
edgekube_primary_environment:
  KUBECONFIG: "{{ edgekube_primary_facts.data_dir }}/server/admin.kubeconfig"
edgekube_own_environment:
  KUBECONFIG: "{{ ansible_facts.edgekube.data_dir }}/server/admin.kubeconfig"

edgekube_endpoint: >-
  {{ api_endpoint | default(apiserver_endpoint) | default(hostvars[edgekube_servers[0]].edgekube_address)
     | default(hostvars[edgekube_servers[0]].ansible_host) | default(edgekube_servers[0]) }}
edgekube_url: "https://{{ edgekube_endpoint | regex_replace('^(.*:.*)$', '[\\1]') }}:{{ edgekube_primary_port }}"
edgekube_primary_url: "https://{{ edgekube_primary_address | regex_replace('^(.*:.*)$', '[\\1]') }}:{{ edgekube_primary_port }}"
edgekube_context: "{{ cluster_context | default('edgekube') }}"

edgekube_present_settings: "{{ ansible_facts.edgekube.config | from_yaml or {} }}"
# An agent that becomes a server cannot keep its settings, because they would leave it an agent.
edgekube_keeps_role: "{{ edgekube_is_server == (edgekube_present_settings.role | default('agent') != 'agent') }}"
edgekube_kept_settings: "{{ edgekube_present_settings if edgekube_keep_settings | bool and edgekube_keeps_role else {} }}"
# These settings belong to `edgekube node config`, so the playbooks never change them.
edgekube_cluster_keys: "{{ ansible_facts.edgekube.cluster_keys.split() if edgekube_keeps_role else [] }}"
edgekube_cluster_settings: "{{ edgekube_present_settings | dict2items | selectattr('key', 'in', edgekube_cluster_keys) | items2dict }}"
edgekube_runs_agent: "{{ edgekube_given.settings.role | default(edgekube_kept_settings.role) | default('') != 'server' }}"
edgekube_sources:
  - "{{ {'profile': edgekube_profile} if edgekube_profile is defined else {} }}"
  - "{{ (server_config_yaml if edgekube_is_server else agent_config_yaml) | default('{}', true) | from_yaml }}"
  - "{{ (extra_server_args if edgekube_is_server else extra_agent_args) | default('') }}"
  - "{{ edgekube_settings }}"
edgekube_given: "{{ edgekube_sources | edgekube.fleet.settings }}"
# The server acts on this name, so it must never come from the host.
edgekube_node_name: "{{ edgekube_given.settings['node-name'] | default(inventory_hostname | edgekube.fleet.node_name) }}"
edgekube_ignored_variables: ^(k3s_version|k3s_token|token|k3s_server_location|systemd_dir|extra_service_envs|manage_firewall|system_timezone)$
