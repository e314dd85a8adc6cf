---
argument_specs:
  main:
    short_description: Variables and facts that all roles of the collection share
    description: Changes nothing. Variables without a prefix are named as in k3s-ansible.
    options:
      airgap_dir:
        description: The output of C(edgekube bundle) or C(make deb), on the control node. By default C(bundle) beside the inventory.
        type: path
      edgekube_bundle:
        description: Takes the place of O(airgap_dir), in an inventory that also serves k3s.
        type: path
      edgekube_keyring:
        description: >-
          The absolute path of a public OpenPGP key on the control node. If it is set, O(airgap_dir) must be a release
          or a bundle that was signed with this key.
        type: str
      edgekube_version:
        description: The version to install. By default the only one in the bundle.
        type: str
      api_endpoint:
        description: Name or address at which boards and the control node reach the API. By default the first server's.
        type: str
      apiserver_endpoint:
        description: A free address of the LAN, which the leading server holds.
        type: str
      api_port:
        description: Port of the API. By default 6443.
        type: int
      extra_server_args:
        description: Flags for servers and for their own agents, of edgekube or k3s.
        type: str
      extra_agent_args:
        description: Flags for agents, of edgekube or k3s.
        type: str
      server_config_yaml:
        description: The same as O(extra_server_args), as YAML text.
        type: str
      agent_config_yaml:
        description: The same as O(extra_agent_args), as YAML text.
        type: str
      edgekube_settings:
        description: Keys of C(/etc/edgekube/config.yaml). They win over all of the above.
        type: dict
        default: {}
      registries_config_yaml:
        description: Text of C(/etc/edgekube/registries.yaml), with mirrors and passwords of registries.
        type: str
      kubeconfig:
        description: The file on the control node that gets the cluster's context. By default the one that kubectl uses.
        type: path
      cluster_context:
        description: Name of that context, and of backups. By default C(edgekube).
        type: str
      edgekube_program:
        description: The edgekube program on the control node. Set it in the inventory, or by C(-e).
        type: str
        default: edgekube
      edgekube_timeout:
        description: Seconds to wait for a server, a node, a drain or a reboot.
        type: int
        default: 300
      edgekube_batch:
        description: How many running agents are changed or rebooted at once, as for C(serial). By default one, then 25%.
        type: raw
      edgekube_replace:
        description: A blank host takes over the Node of its name, with labels, taints and pods.
        type: bool
        default: false
      edgekube_drain:
        description: Evict a node's pods before it reboots.
        type: bool
        default: false
      edgekube_drain_flags:
        description: >-
          Flags of C(edgekube drain). Without kubectl on the server, only C(--ignore-daemonsets),
          C(--delete-emptydir-data) and C(--force) are available.
        type: list
        elements: str
        default: [--ignore-daemonsets, --delete-emptydir-data]
