"""The kubelet's `/logs/` and `/configz` endpoints and the board's `/checks`, read from the node by a stream."""

from http import HTTPStatus
from urllib.parse import quote, unquote

import msgspec
from aiohttp import web
from multidict import CIMultiDict

from edgekube.api.errors import ServiceUnavailable
from edgekube.apiserver.endpoints.request_filters import InFlightRequest
from edgekube.apiserver.streams.node_data import status_error
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.transport.base import (
    ERROR,
    NODE_CHECKS,
    NODE_CONFIG,
    NODE_LOGS,
    STDOUT,
    Stream,
    StreamClosed,
    StreamRequest,
)

LOGS_PATH = "logs"
STREAMS = {LOGS_PATH: NODE_LOGS, "checks": NODE_CHECKS, "configz": NODE_CONFIG}
"""The first part of a path → the stream that answers it."""
NODE_HEADERS = ("Content-Type", "Content-Length")
INERT_PAGE = {"Content-Security-Policy": "sandbox; default-src 'none'", "X-Content-Type-Options": "nosniff"}
"""Behind `kubectl proxy`, a script of the node would call the API as the user."""


class _Head(msgspec.Struct, frozen=True):
    code: int
    headers: dict[str, str]


def stream_request(raw: web.BaseRequest, page: str) -> StreamRequest:
    """Return what to ask the node."""
    return StreamRequest(kind=STREAMS[page], url=raw.raw_path.partition(f"/proxy/{page}")[2])


async def relay(raw: web.BaseRequest, stream: Stream, in_flight: InFlightRequest) -> web.StreamResponse:
    """Stream the node's response to the client; raises StatusError before it has begun."""
    try:
        head = await _head(stream)
        response = web.StreamResponse(
            status=head.code,
            headers=CIMultiDict((*_headers(head).items(), *in_flight.response_started(head.code))),
        )
        await response.prepare(raw)
        if raw.method != "HEAD":
            await _copy(stream, response)
        await response.write_eof()
        return response
    finally:
        await stream.close()


def _headers(head: _Head) -> dict[str, str]:
    """Return the headers to pass on; raises ServiceUnavailable. Clients follow redirects with their credentials (CVE-2020-8559)."""
    headers = {name: head.headers[name] for name in NODE_HEADERS if name in head.headers} | INERT_PAGE
    if head.code == HTTPStatus.OK or head.code in range(400, 600):
        return headers
    folder = unquote(head.headers.get("Location", "")).removesuffix("/")
    if head.code != HTTPStatus.MOVED_PERMANENTLY or "/" in folder or folder in {"", ".", ".."}:
        raise ServiceUnavailable("the node's answer makes no sense")
    return headers | {"Location": f"{quote(folder)}/"}


async def _head(stream: Stream) -> _Head:
    try:
        frame = await stream.receive()
    except StreamClosed as error:
        raise ServiceUnavailable(f"the node does not answer: {error.reason}") from error
    if frame is None:
        raise ServiceUnavailable("the node does not answer")
    if frame[0] == ERROR:
        raise status_error(frame[1])
    try:
        return decode_json(frame[1], _Head)
    except MalformedData as error:
        raise ServiceUnavailable("the node's answer makes no sense") from error


async def _copy(stream: Stream, response: web.StreamResponse) -> None:
    try:
        while (frame := await stream.receive()) is not None:
            if frame[0] == STDOUT:
                await response.write(frame[1])
    except StreamClosed:
        # Too late to say so otherwise: the client sees an answer that is cut off.
        response.force_close()
