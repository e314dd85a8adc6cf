"""Define where `edgekube user` keeps its users, each of which is a ServiceAccount."""

NAMESPACE = "edgekube-users"
