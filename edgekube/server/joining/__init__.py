"""The server's side of joining a cluster.

`handler` turns join requests into CertificateSigningRequests and returns the issued certificates. Read it
first. `discovery` makes the handler reachable over CoAP, and `quota` limits how many requests can wait for
approval.
"""
