"""Validates the kinds that configure a cluster, such as Nodes, Namespaces, Secrets and RBAC roles.

Each module covers one kind or a few related kinds. The tables in `edgekube.api.validation` map each kind to
its functions.
"""
