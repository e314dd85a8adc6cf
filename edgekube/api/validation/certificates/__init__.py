"""Validates the kinds of the certificates.k8s.io API group.

Each module covers one kind. Read `certificate_request` first, because the other modules use its rule for
signer names.
"""
