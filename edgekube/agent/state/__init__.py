"""The interfaces between a node's components and the rest of the cluster.

The kubelet, the proxy and DNS do not call the API server. They read objects from `cluster_cache`, which is
the module to read first, and send status and events through `reporter`. `agent.link` connects both to the
server.
"""
