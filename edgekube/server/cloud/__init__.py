"""Cloud providers, which manage resources outside the cluster: machines, load balancers and disks.

Start with `base`, which defines the interface that the cloud controllers call. `open` selects an
implementation by URL. `edge` assigns load balancer addresses on a LAN, and `libcloud` connects to public
clouds.
"""
