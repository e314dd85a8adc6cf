"""Requests a node's detailed statistics through a stream, and renders the kubelet's pages from them."""

from collections.abc import Awaitable, Callable

import msgspec

from edgekube.api.errors import ServiceUnavailable
from edgekube.apiserver.kubelet import metrics
from edgekube.apiserver.streams.node_data import status_error
from edgekube.lib.formats.decoding import MalformedData, decode_json, has_more_values, inflate
from edgekube.lib.json_types import JsonObject
from edgekube.lib.metrics import CONTENT_TYPE, exposition
from edgekube.lib.tasks import time_limit
from edgekube.protocol.base import ERROR, NODE_METRICS, Stream, StreamClosed, StreamRequest

SUMMARY_PAGE = "stats/summary"
PAGES = (*metrics.PAGES, SUMMARY_PAGE)
REPORT_TIMEOUT_SECONDS = 8.0
"""The limit on the wait for a report. By default, Prometheus waits 10 seconds for a page."""
MAX_REPORT_BYTES = 1 << 20
"""The limit on the size of a report, before and after decompression. A container takes about 1 kB."""
MAX_REPORT_VALUES = 50_000

OpenStream = Callable[[str, StreamRequest], Awaitable[Stream]]


async def request_report(open_stream: OpenStream, node: str, *, page: str) -> JsonObject:
    """Return a node's report for one of `PAGES`. See `agent.kubelet.metrics.report` for its format.

    Raises:
        StatusError: The node is offline, reported an error, or sent no valid report in time.
    """
    try:
        async with time_limit(REPORT_TIMEOUT_SECONDS):
            stream = await open_stream(node, StreamRequest(kind=NODE_METRICS, url=page))
            try:
                return _decode(await _read(stream))
            finally:
                await stream.close()
    except (TimeoutError, StreamClosed, MalformedData) as error:
        cause = str(error) or "the request timed out"
        raise ServiceUnavailable(f"cannot read the statistics of node {node}: {cause}") from error


async def _read(stream: Stream) -> bytes:
    data = bytearray()
    while (frame := await stream.receive()) is not None:
        if frame[0] == ERROR:
            raise status_error(frame[1])
        data += frame[1]
        if len(data) > MAX_REPORT_BYTES:
            raise MalformedData("the report is too large")
    return bytes(data)


def _decode(compressed: bytes) -> JsonObject:
    data = inflate(compressed, MAX_REPORT_BYTES)
    if has_more_values(data, MAX_REPORT_VALUES):
        raise MalformedData("the report has too many values")
    return decode_json(data, dict)


def render(page: str, report: JsonObject) -> tuple[str, bytes]:
    """Return the content type and the body of one of `PAGES`."""
    if page == SUMMARY_PAGE:
        return "application/json", msgspec.json.encode(report)
    return CONTENT_TYPE, exposition(metrics.PAGES[page](report))
