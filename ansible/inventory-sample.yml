---
k3s_cluster:
  children:
    server:  # One, or three for a cluster that outlives any of them.
      hosts:
        192.168.1.10:
    agent:
      hosts:
        192.168.1.21:
        192.168.1.22:
          extra_agent_args: --node-label room=garage
  vars:
    # sudo on Raspberry Pi OS asks for this user's password, so run the playbooks with --ask-become-pass.
    ansible_user: pi
    ansible_pipelining: true
    # What `edgekube bundle --output` wrote.
    airgap_dir: "{{ inventory_dir }}/bundle"
    # All variables: ansible-doc --type role edgekube.fleet.edgekube
