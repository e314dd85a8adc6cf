---
- name: Wait until etcd can keep its quorum without this server
  edgekube.fleet.wait:
    etcd: true
    timeout: "{{ edgekube_timeout }}"
  environment: "{{ edgekube_own_environment }}"
  when:
    - ansible_facts.edgekube.server_is_running
    - edgekube_installed_servers | length > 1
    - not ansible_check_mode
