---
argument_specs:
  main:
    short_description: Run a server and its own agent, and wait until both are healthy
    description: Run this role after C(board), on one host at a time. The role C(edgekube) documents the shared variables.
    options:
      extra_server_args:
        description: Extra flags for C(edgekube server), C(edgekube agent) or C(k3s server). With V(--disable-agent), the server runs no pods.
        type: str
      server_config_yaml:
        description: The same settings as O(extra_server_args), written as YAML text.
        type: str
      extra_manifests:
        description: Manifest files on the control node to apply to the cluster.
        type: list
        elements: path
      metal_lb_ip_range:
        description: Addresses for Services of the type LoadBalancer, such as V(192.168.1.240-192.168.1.250).
        type: str
      user_kubectl:
        description: Add a kubeconfig context for Ansible's login user on each server. This is off by default.
        type: bool
