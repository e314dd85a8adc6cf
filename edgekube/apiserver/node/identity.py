"""Converts between node names and the users that nodes authenticate as.

It follows pkg/auth/nodeidentifier in Kubernetes.
"""

from edgekube.apiserver.base.user import AUTHENTICATED, User

NODES = "system:nodes"
PREFIX = "system:node:"


def node_user(name: str) -> User:
    """Return the user that the named node authenticates as."""
    return User(f"{PREFIX}{name}", (NODES, AUTHENTICATED))


def node_of(user: User) -> str:
    """Return the name of the node that authenticates as `user`, or "" if it is not a node."""
    if user.name.startswith(PREFIX) and NODES in user.groups:
        return user.name.removeprefix(PREFIX)
    return ""
