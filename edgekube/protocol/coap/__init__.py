"""Lets a new node find a server on the LAN and request to join, using CoAP (RFC 7252).

`search` runs on the node, `responder` runs on the server, and `protocol` contains the shared formats. These
messages are neither encrypted nor authenticated.
"""
