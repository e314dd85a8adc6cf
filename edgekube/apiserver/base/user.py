"""Defines the authenticated user of a request (UserInfo in authentication.k8s.io/v1)."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

DASHBOARD_USER_NAME = "system:edgekube-dashboard"
"""The user with which the server's web dashboard impersonates its signed-in users."""
CONTROLLER_MANAGER = "system:kube-controller-manager"
MASTERS = "system:masters"
AUTHENTICATED = "system:authenticated"
UNAUTHENTICATED = "system:unauthenticated"
SERVICE_ACCOUNTS = "system:serviceaccounts"
SERVICE_ACCOUNT_PREFIX = "system:serviceaccount:"
NODE_NAME_EXTRA = "authentication.kubernetes.io/node-name"


@dataclass(frozen=True, slots=True)
class User:
    """The name, groups, UID and extra fields of a user."""

    name: str
    groups: tuple[str, ...] = ()
    uid: str = ""
    extra: Mapping[str, Sequence[str]] = field(default_factory=dict)
    expires: float = field(default=math.inf, compare=False)
    """The Unix time at which the credential that authenticated this user expires."""

    def tree(self) -> dict[str, Any]:
        """Return the user as a UserInfo JSON object, without empty fields."""
        values = {
            "username": self.name,
            "uid": self.uid,
            "groups": list(self.groups),
            "extra": {name: list(items) for name, items in self.extra.items()},
        }
        return {name: value for name, value in values.items() if value}


ANONYMOUS = User("system:anonymous", (UNAUTHENTICATED,))
SERVER_USER = User("system:apiserver", (MASTERS,))
UNKNOWN_USER = User("")
"""The user in the audit event of a request with invalid credentials."""


def with_authenticated_group(user: User) -> User:
    """Return the user with the group `system:authenticated` added."""
    if AUTHENTICATED in user.groups:
        return user
    return replace(user, groups=(*user.groups, AUTHENTICATED))


def service_account(namespace: str, name: str, uid: str, extra: Mapping[str, Sequence[str]]) -> User:
    """Return the user that represents a ServiceAccount.

    Args:
        extra: Additional user attributes, such as the name of the node that the token is bound to.
    """
    groups = (SERVICE_ACCOUNTS, f"{SERVICE_ACCOUNTS}:{namespace}", AUTHENTICATED)
    return User(f"{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}", groups, uid, extra)
