"""Lets a board find a server on the LAN and request to join its cluster, using CoAP (RFC 7252).

`search` runs on the board, `responder` runs on the server, and `link` contains the shared formats. These
messages are neither encrypted nor authenticated.
"""
