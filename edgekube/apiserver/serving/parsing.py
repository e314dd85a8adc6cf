"""Converts the headers and the target of an HTTP request to the form that the API handlers use."""

from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import parse_qsl, unquote

import msgspec

from edgekube.apiserver.base.request import REPEATABLE_PARAMETER, Request
from edgekube.apiserver.base.user import User

VALUE_SEPARATOR = "\n"
"""Separates the values of a repeated header. A header value cannot contain it."""


class RequestHead(msgspec.Struct, frozen=True, gc=False):
    """Everything that is needed to authenticate and authorize a request."""

    method: str
    path: str
    query: Mapping[str, str]
    headers: Mapping[str, str]
    certificate: Mapping[str, Any] | None
    """The verified client certificate in the format of `ssl.SSLSocket.getpeercert`, if there is one."""
    peer: str = ""
    """The IP address of the client."""
    target: str = ""
    """The path and query as the client sent them."""

    def to_request(self, user: User) -> Request:
        """Combine the parsed method, path, query and headers with a user into a Request."""
        return Request(
            method=self.method,
            path=self.path,
            user=user,
            query=self.query,
            headers=self.headers,
            peer=self.peer,
            certificate=self.certificate,
            target=self.target,
        )


def join_headers(fields: Sequence[tuple[bytes, bytes]]) -> dict[str, str]:
    """Return the headers by lowercase name, with the values of a repeated header on separate lines."""
    headers: dict[str, str] = {}
    for name, value in fields:
        key = name.decode("latin-1").lower()
        text = value.decode("latin-1").strip(" \t")
        headers[key] = headers[key] + VALUE_SEPARATOR + text if key in headers else text
    return headers


def parse_target(target: str) -> tuple[str, dict[str, str]]:
    """Return the decoded path and query parameters of an HTTP request target.

    If a parameter is repeated, its first value is used. Only the values of the parameter named by
    `REPEATABLE_PARAMETER` are joined with commas instead.
    """
    path, _, query_string = target.partition("?")
    query: dict[str, str] = {}
    if query_string:
        pairs = parse_qsl(query_string, keep_blank_values=True)
        for name, value in pairs:
            query.setdefault(name, value)
        if REPEATABLE_PARAMETER in query:
            query[REPEATABLE_PARAMETER] = ",".join(
                value for name, value in pairs if name == REPEATABLE_PARAMETER
            )
    return unquote(path), query
