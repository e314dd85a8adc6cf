---
argument_specs:
  main:
    short_description: Variables and facts that all roles of the collection share
    description: This role changes nothing. Variables without the C(edgekube_) prefix have the same names as in k3s-ansible.
    options:
      airgap_dir:
        description: The output of C(edgekube admin bundle) or C(make dist) on the control node. The default is C(bundle) next to the inventory.
        type: path
      edgekube_bundle:
        description: Overrides O(airgap_dir). Use it if the same inventory also installs k3s.
        type: path
      edgekube_keyring:
        description: >-
          The absolute path of a public OpenPGP key on the control node. If it is set, O(airgap_dir) must be a release
          or a bundle that was signed with this key. The hosts then accept only upgrades that this key has signed.
        type: str
      edgekube_version:
        description: The version to install. It is required only if the bundle contains several versions.
        type: str
      api_endpoint:
        description: The host name or address that nodes and the control node use to reach the API. The default is the first server.
        type: str
      apiserver_endpoint:
        description: An unused address on the LAN. The leading server holds it as a virtual IP address.
        type: str
      api_port:
        description: The port of the API server. The default is 6443.
        type: int
      extra_server_args:
        description: Extra edgekube or k3s flags for the servers and for the agents that run on them.
        type: str
      extra_agent_args:
        description: Extra edgekube or k3s flags for the agents.
        type: str
      server_config_yaml:
        description: The same as O(extra_server_args), as YAML text.
        type: str
      agent_config_yaml:
        description: The same as O(extra_agent_args), as YAML text.
        type: str
      edgekube_settings:
        description: Settings for C(/etc/edgekube/config.yaml). They take precedence over the other variables.
        type: dict
        default: {}
      edgekube_keep_settings:
        description: >-
          Keep the settings of an installed host that the inventory does not name, and leave the control node's kubeconfig
          unchanged. The inventory plugin turns this on.
        type: bool
        default: false
      edgekube_tunnel:
        description: Whether the host is reached through its agent. The inventory plugin sets this variable.
        type: bool
        default: false
      edgekube_profile:
        description: >-
          The security profile of servers and agents. V(hardened) enforces the restricted Pod Security level by default,
          applies seccomp to pods, writes an audit log and requires join tokens.
        type: str
        choices: [default, hardened]
      registries_config_yaml:
        description: The contents of C(/etc/edgekube/registries.yaml), which configures registry mirrors and credentials.
        type: str
      kubeconfig:
        description: The kubeconfig on the control node to which the context is added. The default is the file that kubectl uses.
        type: path
      cluster_context:
        description: The name of the kubeconfig context. The default is C(edgekube).
        type: str
      edgekube_program:
        description: The edgekube executable on the control node. Set it in the inventory or with C(-e).
        type: str
        default: edgekube
      edgekube_timeout:
        description: Seconds to wait for a server, a node, a drain, a reboot, or the health of a new version.
        type: int
        default: 300
      edgekube_skip_offline:
        description: >-
          Skip an agent that is offline, and list it at the end. The default is true for hosts that are reached through their agents.
        type: bool
      edgekube_batch:
        description: How many running agents to configure or reboot at once, in the format of C(serial). The default is one, then 25%.
        type: raw
      edgekube_replace:
        description: Let a freshly flashed host take over the existing Node with its name, including labels, taints and pods.
        type: bool
        default: false
      edgekube_abandon_volumes:
        description: Remove a node even if it holds the data of local volumes.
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
