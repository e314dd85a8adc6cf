"""Name of the cluster DNS configuration, for server and nodes."""

from edgekube.api.resource import Key

DNS_CONFIG = Key("kube-system", "edgekube-dns")
"""The ConfigMap that every node gets: stub domains and upstream servers (see `proxy.dns.upstreams`)."""
