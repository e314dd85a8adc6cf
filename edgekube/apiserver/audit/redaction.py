"""Keeps credentials out of audit events, regardless of the audit policy.

Kubernetes logs the contents of Secrets and tokens if the policy selects their bodies. edgekube never does,
because audit logs are usually copied to systems that more people can read.
"""

import re
from http import HTTPStatus

from edgekube.apiserver.base.authorization import AccessRequest

CONFIDENTIAL_RESOURCES = frozenset({"secrets", "tokenreviews"})
CONFIDENTIAL_SUBRESOURCES = frozenset({"token"})
CREDENTIAL_PARAMETER = re.compile("token|passw|secret|key", re.IGNORECASE)
"""Matches the names of query parameters in which applications behind the proxy may receive credentials."""
REDACTED = "REDACTED"


def is_confidential(access: AccessRequest) -> bool:
    """Return whether the body of a request or of its response may contain credentials.

    This includes all non-resource paths, such as the routes for joining and for snapshots.
    """
    return (
        not access.plural
        or access.plural in CONFIDENTIAL_RESOURCES
        or access.subresource in CONFIDENTIAL_SUBRESOURCES
    )


def may_quote_body(code: int) -> bool:
    """Return whether an error with this HTTP status code may quote the request body in its message."""
    return code not in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND}


def redact_query(target: str) -> str:
    """Replace the values of the query parameters whose names suggest a credential."""
    path, mark, query = target.partition("?")
    return path + mark + "&".join(map(_redact_parameter, query.split("&")))


def _redact_parameter(parameter: str) -> str:
    name = parameter.partition("=")[0]
    return f"{name}={REDACTED}" if CREDENTIAL_PARAMETER.search(name) else parameter
