"""The agent, which makes a machine a node of the cluster.

Read `app` first, which assembles the process and lists its components. `joining` obtains the node's
certificates. `link` receives the node's objects from the server and keeps them in `state`. The `kubelet` runs
the pods that it finds there, and `network` implements Services, DNS and NetworkPolicies. Both change the
machine through `edgekube.host`.

The agent never imports `edgekube.server`. What both need is in `edgekube.protocol` and `edgekube.config`.
"""
