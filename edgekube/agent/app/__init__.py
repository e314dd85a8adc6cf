"""Assembles the agent, the process that runs on every node.

Read `components` first. It lists the loops that the agent runs, such as the kubelet, the Service proxy and
the DNS server. `assembly` creates these parts, and `main` joins the cluster and handles signals. The other
modules assemble one feature each. `kubelet_api.server` and `local_api.server` run as separate processes, so
they use no memory unless they are needed.
"""
