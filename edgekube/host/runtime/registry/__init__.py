"""Downloads images from registries, resumes interrupted downloads and shares layers on the LAN.

Podman pulls from a temporary local registry (`pull_through`, which you should read first). That registry gets
each blob from the disk cache (`blobs`), from another node (`layer_exchange` and `layer_server`) or from the
real registry (`client`).

`configuration`, `registries_yaml` and `keyring` read mirror and credential
settings. The client uses `http_proxy` to connect through a proxy, and `rate_limits` to honor Retry-After.
`deltas` defines the differences between two layers.
`cluster_servers` creates the clients for images that were pushed to the cluster.
"""
