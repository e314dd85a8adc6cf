"""Define where `edgekube user` keeps its users, each of which is a ServiceAccount."""

NAMESPACE = "edgekube-users"
NOT_CONFINED = "does not confine its users"
"""The phrase in the server's warnings about a role that gives access beyond its namespace."""
