"""Handles the Impersonate-* headers and checks the permissions that they require.

See "User impersonation" in the Kubernetes documentation.
"""

import dataclasses
from collections.abc import Iterable, Iterator, Mapping
from urllib.parse import unquote

from msgspec.structs import replace

from edgekube.api.errors import InternalError
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.apiserver.base.user import (
    ANONYMOUS,
    AUTHENTICATED,
    MASTERS,
    NODE_NAME_EXTRA,
    SERVICE_ACCOUNT_PREFIX,
    SERVICE_ACCOUNTS,
    UNAUTHENTICATED,
    User,
)
from edgekube.apiserver.node.identity import PREFIX, node_user

USER = "impersonate-user"
GROUP = "impersonate-group"
UID = "impersonate-uid"
EXTRA = "impersonate-extra-"
AUTHENTICATION_GROUP = "authentication.k8s.io"
VERB = "impersonate"


def is_impersonating(headers: Mapping[str, str]) -> bool:
    """Return whether a request has an Impersonate-* header. Header names must be in lowercase."""
    return "\nimpersonate-" in "\n" + "\n".join(headers)


def impersonated_user(
    user: User, headers: Mapping[str, str], authorization: AuthorizerChain, *, action: AccessRequest
) -> User:
    """Return the user that a request acts as, after checking the permission to impersonate.

    Args:
        user: The authenticated user.
        headers: The request headers with lowercase names. The values of a repeated header are joined by
            newlines.
        authorization: The authorizers that check the permissions.
        action: The operation that the request performs, which constrained impersonation checks.

    Raises:
        Forbidden: `user` may not impersonate the requested identity.
        InternalError: The request sets groups, a UID or extras but no user. Kubernetes returns the same
            error.
    """
    name = headers.get(USER, "")
    uid = headers.get(UID, "")
    groups = tuple(part for part in headers.get(GROUP, "").split("\n") if part)
    extra = {
        unquote(header.removeprefix(EXTRA)): tuple(value.split("\n"))
        for header, value in headers.items()
        if header.startswith(EXTRA)
    }
    if not name:
        if groups or uid or extra:
            raise InternalError("requested impersonation without impersonating a user")
        return user
    requested = User(name, groups, uid, extra)
    acting = User(name, _groups(requested), uid, extra, user.expires)
    for mode, identity in _constrained_modes(user, requested):
        if authorization.allows(user, replace(action, verb=f"{VERB}-on:{mode}:{action.verb}")) and all(
            authorization.allows(user, replace(access, verb=f"{VERB}:{mode}", group=AUTHENTICATION_GROUP))
            for access in identity
        ):
            if name.startswith(PREFIX):
                return dataclasses.replace(node_user(name.removeprefix(PREFIX)), expires=user.expires)
            return acting
    for access in _required_permissions(requested):
        authorization.require(user, access)
    return acting


def _constrained_modes(user: User, requested: User) -> Iterator[tuple[str, Iterable[AccessRequest]]]:
    """Yield each applicable constrained impersonation mode with its required permissions.

    With constrained impersonation (KEP-5284), a user may impersonate another user only for specific actions.
    """
    name = requested.name
    if not name.startswith((PREFIX, SERVICE_ACCOUNT_PREFIX)):
        if MASTERS not in requested.groups:
            yield "user-info", _required_permissions(requested)
    elif requested != User(name):
        return  # Only the server sets the groups, UID and extras of nodes and ServiceAccounts.
    elif all(_parse_service_account(name)):
        yield "serviceaccount", _required_permissions(requested)
    elif name.startswith(PREFIX) and (node := name.removeprefix(PREFIX)):
        if all(_parse_service_account(user.name)) and tuple(user.extra.get(NODE_NAME_EXTRA, ())) == (node,):
            yield "associated-node", [AccessRequest(verb=VERB, plural="nodes", name="*")]
        yield "arbitrary-node", [AccessRequest(verb=VERB, plural="nodes", name=node)]


def _parse_service_account(name: str) -> tuple[str, str]:
    """Return the namespace and name in a ServiceAccount's user name.

    Both are "" if the user is not a ServiceAccount.
    """
    namespace, colon, account = name.removeprefix(SERVICE_ACCOUNT_PREFIX).partition(":")
    return (namespace, account) if name.startswith(SERVICE_ACCOUNT_PREFIX) and colon else ("", "")


def _required_permissions(requested: User) -> Iterator[AccessRequest]:
    namespace, account = _parse_service_account(requested.name)
    if account:
        yield AccessRequest(verb=VERB, plural="serviceaccounts", namespace=namespace, name=account)
    else:
        yield AccessRequest(verb=VERB, plural="users", name=requested.name)
    for group in requested.groups:
        yield AccessRequest(verb=VERB, plural="groups", name=group)
    if requested.uid:
        yield AccessRequest(verb=VERB, group=AUTHENTICATION_GROUP, plural="uids", name=requested.uid)
    for key, values in requested.extra.items():
        for value in values:
            yield AccessRequest(
                verb=VERB, group=AUTHENTICATION_GROUP, plural="userextras", subresource=key, name=value
            )


def _groups(requested: User) -> tuple[str, ...]:
    """Return the impersonated groups, including the implicit groups for that kind of user."""
    namespace, account = _parse_service_account(requested.name)
    groups = requested.groups
    if account and not groups:
        groups = (SERVICE_ACCOUNTS, f"{SERVICE_ACCOUNTS}:{namespace}")
    if {AUTHENTICATED, UNAUTHENTICATED} & set(groups):
        return groups
    return (*groups, UNAUTHENTICATED if requested.name == ANONYMOUS.name else AUTHENTICATED)
