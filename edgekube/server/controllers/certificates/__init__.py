"""Controllers that approve, sign and clean up certificate requests (pkg/controller/certificates).

`controller` handles CertificateSigningRequests for the standard Kubernetes signers, and `join_requests`
handles the requests of nodes that join the cluster. Both validate requests with the rules in `signers`, which
is the module to read first.
"""
