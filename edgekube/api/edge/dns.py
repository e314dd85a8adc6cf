"""The name of the ConfigMap that configures cluster DNS.

The server and the agents both use this name.
"""

from edgekube.api.resource import Key

DNS_CONFIG = Key("kube-system", "edgekube-dns")
"""The ConfigMap with the stub domains and upstream DNS servers, which every node receives.

See `proxy.dns.upstreams` for its format.
"""
