---
argument_specs:
  main:
    short_description: Run a server and its own agent, and wait until both are healthy
    description: Follows the role C(board), one host at a time. The role C(edgekube) documents the shared variables.
    options:
      extra_server_args:
        description: Flags of C(edgekube server) and C(edgekube agent), or of C(k3s server). V(--disable-agent) runs no pods here.
        type: str
      server_config_yaml:
        description: The same as YAML text.
        type: str
      extra_manifests:
        description: Files on the control node that the cluster applies.
        type: list
        elements: path
      metal_lb_ip_range:
        description: Addresses for Services of the type LoadBalancer, such as V(192.168.1.240-192.168.1.250).
        type: str
      user_kubectl:
        description: Give the user that Ansible logs in as a context on the servers. Off by default.
        type: bool
