"""Networking helpers that are independent of Kubernetes.

`http1` and `grpc` implement protocols over existing connections. `connection_limit` and `metered_server`
protect servers from clients that use too many resources. `hosts`, `servers`, `tls` and `tcp_keepalive` have
small helpers for addresses and sockets.
"""
