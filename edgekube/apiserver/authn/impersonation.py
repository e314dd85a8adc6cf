"""User impersonation: the Impersonate-* headers and the permissions they need (Kubernetes docs, "User impersonation")."""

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
    """Whether a request has Impersonate-* headers; their names are in lower case."""
    return "\nimpersonate-" in "\n" + "\n".join(headers)


def impersonated_user(
    user: User, headers: Mapping[str, str], authorization: AuthorizerChain, *, action: AccessRequest
) -> User:
    """
    Return the user who is impersonated for `action`. Repeated headers have their values as lines.

    Raises Forbidden for what `user` may not be, and InternalError, as Kubernetes does, when
    groups, a uid or extras come without a user.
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
    acting = User(name, _groups(requested), uid, extra)
    for mode, identity in _constrained_modes(user, requested):
        if authorization.allows(user, replace(action, verb=f"{VERB}-on:{mode}:{action.verb}")) and all(
            authorization.allows(user, replace(access, verb=f"{VERB}:{mode}", group=AUTHENTICATION_GROUP))
            for access in identity
        ):
            return node_user(name.removeprefix(PREFIX)) if name.startswith(PREFIX) else acting
    for access in _needed(requested):
        authorization.require(user, access)
    return acting


def _constrained_modes(user: User, requested: User) -> Iterator[tuple[str, Iterable[AccessRequest]]]:
    """Yield the modes that can allow an identity for certain actions only, with the rights to it (KEP-5284)."""
    name = requested.name
    if not name.startswith((PREFIX, SERVICE_ACCOUNT_PREFIX)):
        if MASTERS not in requested.groups:
            yield "user-info", _needed(requested)
    elif requested != User(name):
        return  # Groups, uid and extras of nodes and ServiceAccounts are the server's to say.
    elif all(_account(name)):
        yield "serviceaccount", _needed(requested)
    elif name.startswith(PREFIX) and (node := name.removeprefix(PREFIX)):
        if all(_account(user.name)) and tuple(user.extra.get(NODE_NAME_EXTRA, ())) == (node,):
            yield "associated-node", [AccessRequest(verb=VERB, plural="nodes", name="*")]
        yield "arbitrary-node", [AccessRequest(verb=VERB, plural="nodes", name=node)]


def _account(name: str) -> tuple[str, str]:
    """Return namespace and name if a user's name is a ServiceAccount's, else two empty strings."""
    namespace, colon, account = name.removeprefix(SERVICE_ACCOUNT_PREFIX).partition(":")
    return (namespace, account) if name.startswith(SERVICE_ACCOUNT_PREFIX) and colon else ("", "")


def _needed(requested: User) -> Iterator[AccessRequest]:
    namespace, account = _account(requested.name)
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
    """Return the impersonated groups, with those that every user of that kind has."""
    namespace, account = _account(requested.name)
    groups = requested.groups
    if account and not groups:
        groups = (SERVICE_ACCOUNTS, f"{SERVICE_ACCOUNTS}:{namespace}")
    if {AUTHENTICATED, UNAUTHENTICATED} & set(groups):
        return groups
    return (*groups, UNAUTHENTICATED if requested.name == ANONYMOUS.name else AUTHENTICATED)
