---
k3s_cluster:
  children:
    server:  # List one server, or three so that the cluster survives the loss of one.
      hosts:
        pi0:  # This is also the name of the node.
          ansible_host: 192.168.1.10
    agent:
      hosts:
        pi1:
          ansible_host: 192.168.1.21
        pi2:
          ansible_host: 192.168.1.22
          extra_agent_args: --node-label room=garage
  vars:
    # sudo on Raspberry Pi OS asks for this user's password, so run the playbooks with --ask-become-pass.
    ansible_user: pi
    ansible_pipelining: true
    # The output directory of `edgekube admin bundle`.
    airgap_dir: "{{ inventory_dir }}/bundle"
    # Uncomment this to restrict pods and write an audit log. Read docs/how-to/harden.md first.
    # edgekube_profile: hardened
    # To list all variables, run: ansible-doc --type role edgekube.fleet.edgekube
