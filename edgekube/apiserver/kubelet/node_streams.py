"""Streams the kubelet endpoints `/logs/`, `/configz` and `/runningpods/` from a node."""

from collections.abc import AsyncIterator
from http import HTTPStatus
from urllib.parse import quote, unquote

import msgspec

from edgekube.api.errors import ServiceUnavailable
from edgekube.apiserver.streams.node_data import status_error
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.protocol.base import (
    ERROR,
    NODE_CONFIG,
    NODE_LOGS,
    RUNNING_PODS,
    STDOUT,
    Stream,
    StreamClosed,
    StreamRequest,
)

LOGS_PATH = "logs"
STREAMS = {LOGS_PATH: NODE_LOGS, "configz": NODE_CONFIG, "runningpods": RUNNING_PODS}
"""Maps the first segment of a path to the kind of stream that serves it."""
NODE_HEADERS = ("Content-Type", "Content-Length")
NO_SCRIPT_HEADERS = {
    "Content-Security-Policy": "sandbox; default-src 'none'",
    "X-Content-Type-Options": "nosniff",
}
"""Headers that disable scripts.

Behind `kubectl proxy`, a script from a node could otherwise call the API as the user.
"""


class _ResponseHead(msgspec.Struct, frozen=True):
    code: int
    headers: dict[str, str]


def stream_request(url: str, page: str) -> StreamRequest:
    """Build the request that streams the kubelet endpoint `page`, such as `logs`, from a node.

    `url` is the encoded path and query, which starts with `/` and the name of the endpoint.
    """
    return StreamRequest(kind=STREAMS[page], url=url.removeprefix(f"/{page}"))


async def receive_head(stream: Stream) -> tuple[int, dict[str, str]]:
    """Return the HTTP status and the headers of a node's response. Call `body_of` afterward.

    Raises:
        StatusError: The node reported an error or sent no valid response header.
    """
    head = await _read_head(stream)
    return head.code, _headers(head)


async def body_of(stream: Stream) -> AsyncIterator[bytes]:
    """Yield the body of a node's response. Raise StreamClosed if it is incomplete."""
    while (frame := await stream.receive()) is not None:
        if frame[0] == STDOUT:
            yield frame[1]


def _headers(head: _ResponseHead) -> dict[str, str]:
    """Return the headers of a node's response that are forwarded to the client.

    Only a redirect to a subdirectory is allowed, because clients follow redirects with their credentials
    (CVE-2020-8559).

    Raises:
        ServiceUnavailable: The response has a status or a redirect target that is not allowed.
    """
    headers = {name: head.headers[name] for name in NODE_HEADERS if name in head.headers} | NO_SCRIPT_HEADERS
    if head.code == HTTPStatus.OK or head.code in range(400, 600):
        return headers
    folder = unquote(head.headers.get("Location", "")).removesuffix("/")
    if head.code != HTTPStatus.MOVED_PERMANENTLY or "/" in folder or folder in {"", ".", ".."}:
        raise ServiceUnavailable(
            "the node sent an invalid response to the proxied kubelet request: its HTTP status or "
            "redirect target is not allowed"
        )
    return headers | {"Location": f"{quote(folder)}/"}


async def _read_head(stream: Stream) -> _ResponseHead:
    try:
        frame = await stream.receive()
    except StreamClosed as error:
        raise ServiceUnavailable(
            f"the node did not respond to the proxied kubelet request: {error.reason}"
        ) from error
    if frame is None:
        raise ServiceUnavailable(
            "the node did not respond to the proxied kubelet request before it closed the stream"
        )
    if frame[0] == ERROR:
        raise status_error(frame[1])
    try:
        return decode_json(frame[1], _ResponseHead)
    except MalformedData as error:
        raise ServiceUnavailable(
            "the node sent an invalid response to the proxied kubelet request: its status and "
            "headers cannot be decoded"
        ) from error
