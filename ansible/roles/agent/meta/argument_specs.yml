---
argument_specs:
  main:
    short_description: Run an agent, join the cluster and wait until the node is Ready
    description: Run this role after C(board). The role C(edgekube) documents the variables that servers and agents share.
    options:
      extra_agent_args:
        description: Extra flags for C(edgekube agent). Flags of C(k3s agent) are translated.
        type: str
      agent_config_yaml:
        description: The same settings as O(extra_agent_args), written as YAML text.
        type: str
