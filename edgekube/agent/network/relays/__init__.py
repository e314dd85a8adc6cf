"""User-space relays for ports that packet rules cannot forward.

Start with `relay`, which copies TCP and UDP traffic between sockets. `localhost_ports` uses it for node ports
on 127.0.0.1. `published_ports` uses it for a cluster that `edgekube up` runs in its own namespaces, to make
that cluster's ports available on the host.
"""
