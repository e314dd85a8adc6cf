---
server_is_joining: "{{ not ansible_facts.edgekube.server_of and inventory_hostname != edgekube_primary }}"
server_named_hosts: "{{ node.split(',') if node | default([]) is string else node | default([]) }}"
# A server keeps the URL through which it originally joined, even if another server is now the primary.
server_joined_by: "{{ edgekube_primary_url if server_is_joining else edgekube_present_settings.server | default('') }}"
server_settings:
  role: both
  node-name: "{{ edgekube_node_name }}"
  tls-san: ["{{ edgekube_endpoint }}", "{{ ansible_host | default(inventory_hostname) }}"]
server_optional_settings:
  server: "{{ server_joined_by }}"
  cluster-init: "{{ not server_joined_by and (edgekube_needs_etcd or 'cluster-init' in edgekube_present_settings) }}"
  port: "{{ api_port | default('') }}"
  virtual-ip: "{{ apiserver_endpoint | default('') }}"
server_address_pool:
  apiVersion: v1
  kind: ConfigMap
  metadata: {namespace: kube-system, name: cloud-config}
  data:
    pool.default: "{{ metal_lb_ip_range }}"
