"""
Parsing of simple HTTP/1.1 requests, and status lines and headers of responses (RFC 9112). Pure.

A request is plain when its body, if it has one, comes at its told length, and nothing is asked of the
connection. Syntax is taken strictly: whatever else comes is for a full parser to judge.
"""

import re
import time
from collections.abc import Mapping, Sequence
from email.utils import formatdate
from http import HTTPStatus
from urllib.parse import parse_qsl, unquote

from edgekube.apiserver.request import Response

REQUEST_LINE = re.compile(rb'(GET|POST|PUT|PATCH|DELETE) (/[!"$-~]*) HTTP/1\.1')
"""A request line (RFC 9112 §3); a target with a fragment is no target."""
HEADER_PATTERN = rb"([!#$%&'*+.^_`|~0-9A-Za-z-]+):([^\r\n\0]*)"
"""Blanks are part of the value: if a line could match in two ways, n lines before a bad one would take 2^n steps."""
HEADER_BLOCK = re.compile(rb"(?:%b\r\n)*%b" % (HEADER_PATTERN, HEADER_PATTERN))
HEADER = re.compile(HEADER_PATTERN)
MAX_HEADERS, MAX_LENGTH_DIGITS = 1024, 19
VALUE_SEPARATOR = "\n"
"""Between the values of a header that came more than once."""
FULL_PARSER_HEADERS = frozenset({"transfer-encoding", "content-encoding", "expect", "upgrade"})
NOT_MODIFIED = 304
CACHE_CONTROL = ("Cache-Control", "no-cache, private")
REASONS = {status.value: status.phrase for status in HTTPStatus}


def parse_headers(block: bytes) -> dict[str, str] | None:
    """Return headers by lower-case name, repeated ones as lines; None for a request that needs the full parser."""
    if block.count(b"\n") >= MAX_HEADERS or HEADER_BLOCK.fullmatch(block) is None:
        return None
    headers = join_headers(HEADER.findall(block))
    if (
        not FULL_PARSER_HEADERS.isdisjoint(headers)
        or headers.get("connection", "keep-alive").lower() != "keep-alive"
    ):
        return None
    return headers


def join_headers(fields: Sequence[tuple[bytes, bytes]]) -> dict[str, str]:
    """Return headers by lower-case name; the values of a repeated one as lines."""
    headers: dict[str, str] = {}
    for name, value in fields:
        key, text = name.decode("latin-1").lower(), value.decode("latin-1").strip(" \t")
        headers[key] = headers[key] + VALUE_SEPARATOR + text if key in headers else text
    return headers


REPEATABLE_PARAMETER = "exclude"
"""The one parameter that may come several times: checks that a health page leaves out."""


def content_length(headers: Mapping[str, str]) -> int:
    """Return Content-Length; -1 when it is not a number."""
    told = headers.get("content-length", "0")
    return int(told) if told.isdecimal() and told.isascii() and len(told) <= MAX_LENGTH_DIGITS else -1


def parse_target(text: str) -> tuple[str, dict[str, str]]:
    """Return path and query of a request target; cheaper than a full URL parse."""
    path, _, asked = text.partition("?")
    if "%" in path:
        path = unquote(path)
    query: dict[str, str] = {}
    if asked:
        pairs = parse_qsl(asked, keep_blank_values=True)
        for name, value in pairs:
            query.setdefault(name, value)
        if REPEATABLE_PARAMETER in query:
            query[REPEATABLE_PARAMETER] = ",".join(
                value for name, value in pairs if name == REPEATABLE_PARAMETER
            )
    return path, query


def entity_headers(response: Response) -> list[tuple[str, str]]:
    """Return the headers that describe a response's body; only warnings may be repeated."""
    headers = [("Content-Type", response.content_type), *response.headers]
    if CACHE_CONTROL[0] not in dict(response.headers):
        headers.append(CACHE_CONTROL)
    return headers


class ResponseHeaders:
    """Encodes status lines and headers; caches the Date header."""

    def __init__(self) -> None:
        self._date = (0, "")
        self._last: tuple[object, bytes] = (None, b"")
        """What the last whole response's head was made of, and that head up to its length."""

    def whole(self, response: Response) -> bytes:
        """Return head and body of a response."""
        if response.code == NOT_MODIFIED:
            return self.of(response.code, entity_headers(response), 0)
        body = response.body
        return b"%b%d\r\n\r\n%b" % (self.up_to_length(response), len(body), body)

    def up_to_length(self, response: Response) -> bytes:
        """Return a response's head without the value of its last header, Content-Length."""
        made_of = (int(time.time()), response.code, response.content_type, *response.headers)
        if made_of != self._last[0]:
            head = self.of(response.code, entity_headers(response), 0)
            self._last = (made_of, head.removesuffix(b"0\r\n\r\n"))
        return self._last[1]

    def of(self, code: int, headers: Sequence[tuple[str, str]], length: int) -> bytes:
        """Return status line and headers; `length` -1: chunked transfer encoding."""
        now = int(time.time())
        if self._date[0] != now:
            self._date = (now, formatdate(now, usegmt=True))
        lines = [f"HTTP/1.1 {code} {REASONS.get(code, '')}", f"Date: {self._date[1]}"]
        lines += map(": ".join, headers)
        if length < 0:
            lines.append("Transfer-Encoding: chunked")
        elif code != NOT_MODIFIED:
            lines.append(f"Content-Length: {length}")
        text = "\r\n".join(lines)
        if text.count("\n") >= len(lines):
            raise ValueError(f"a header has more than one line: {headers}")
        return text.encode() + b"\r\n\r\n"
