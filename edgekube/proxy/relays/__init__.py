"""User-space relays for ports that packet rules cannot forward.

Start with `relay`, which copies TCP and UDP traffic between sockets. `localhost_ports` uses it for node ports
on 127.0.0.1, and `published_ports` uses it to publish the ports of a sandboxed cluster on the host.
"""
