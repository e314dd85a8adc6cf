"""Names, types and rules for the features that edgekube adds to Kubernetes.

The server, the agent and the CLI share these definitions. They cover how a board joins the cluster, how pods
run while their node is offline, hardware devices, and daily traffic limits. The modules are largely
independent. Start with `board_annotations` for joining, or with `offline_policy` for offline behavior.
"""
