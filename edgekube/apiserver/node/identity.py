"""Node identity: which user is which node (pkg/auth/nodeidentifier in Kubernetes)."""

from edgekube.apiserver.base.user import AUTHENTICATED, User

NODES = "system:nodes"
PREFIX = "system:node:"


def node_user(name: str) -> User:
    """Return the user that a node is."""
    return User(f"{PREFIX}{name}", (NODES, AUTHENTICATED))


def node_of(user: User) -> str:
    """Return the node's name; "" for everybody else."""
    if user.name.startswith(PREFIX) and NODES in user.groups:
        return user.name.removeprefix(PREFIX)
    return ""
