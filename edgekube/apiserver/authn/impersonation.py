"""User impersonation: the Impersonate-* headers and the permissions they need (Kubernetes docs, "User impersonation")."""

from collections.abc import Iterator, Mapping
from urllib.parse import unquote

from edgekube.api.errors import InternalError
from edgekube.apiserver.authn.user import (
    ANONYMOUS,
    AUTHENTICATED,
    SERVICE_ACCOUNT_PREFIX,
    SERVICE_ACCOUNTS,
    UNAUTHENTICATED,
    User,
)
from edgekube.apiserver.authz import AccessRequest, AuthorizerChain

USER, GROUP, UID, EXTRA = "impersonate-user", "impersonate-group", "impersonate-uid", "impersonate-extra-"
AUTHENTICATION_GROUP = "authentication.k8s.io"
VERB = "impersonate"


def is_impersonating(headers: Mapping[str, str]) -> bool:
    """Whether a request has Impersonate-* headers; their names are in lower case."""
    return "\nimpersonate-" in "\n" + "\n".join(headers)


def impersonated_user(user: User, headers: Mapping[str, str], authorization: AuthorizerChain) -> User:
    """
    Return the impersonated user; raises Forbidden. Repeated headers have their values as lines.

    Raises Forbidden for what `user` may not be, and InternalError, as Kubernetes does, when
    groups, a uid or extras come without a user.
    """
    name, uid = headers.get(USER, ""), headers.get(UID, "")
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
    for access in _needed(requested):
        authorization.require(user, access)
    return User(name, _groups(requested), uid, extra)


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
