---
argument_specs:
  main:
    short_description: Run an agent, join the cluster and wait until the node is Ready
    description: Follows the role C(board). The role C(edgekube) documents the variables that both kinds of hosts share.
    options:
      extra_agent_args:
        description: Flags of C(edgekube agent), or of C(k3s agent).
        type: str
      agent_config_yaml:
        description: The same as YAML text.
        type: str
