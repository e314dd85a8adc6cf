"""Opens connections from the API server to pods and Services, for webhooks, aggregated APIs and proxies.

`service_dialer.py` selects an endpoint and connects to it directly or through its node, so read it first.
`allowed_address.py` prevents connections to the server's own loopback and link-local addresses.
"""
