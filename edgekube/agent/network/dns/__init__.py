"""The cluster DNS server, which runs in the agent on every node in place of CoreDNS.

Start with `server`, which receives queries and parses them with `message`. `zone` resolves cluster names from
the node's copy of Services and EndpointSlices. For all other names, `upstreams` selects a caching
`forwarder`.
"""
