"""Reads the data and error frames that a node sends for a log or a forwarded connection."""

import msgspec

from edgekube.api.errors import StatusError, from_tree
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.protocol.base import ERROR, STDOUT, Stream
from edgekube.protocol.framed_stream import MAX_FRAME_BYTES, WINDOW_BYTES

STREAM_BYTES = WINDOW_BYTES + 2 * MAX_FRAME_BYTES
"""The memory that a stream to a node holds while neither end reads."""


class _Status(msgspec.Struct):
    """The fields of a node's Status object that are passed on to the client."""

    message: str = ""
    reason: str = ""


async def receive_data(stream: Stream) -> bytes | None:
    """Return the next chunk of data from a node's stream, or None when the stream ends.

    A chunk may be empty.

    Raises:
        StatusError: The node reported an error.
        StreamClosed: The stream was closed unexpectedly.
    """
    while (frame := await stream.receive()) is not None:
        channel, data = frame
        if channel == ERROR:
            raise status_error(data)
        if channel == STDOUT:
            return data
    return None


def status_error(data: bytes) -> StatusError:
    """Convert a JSON Status from a node into a StatusError."""
    try:
        status = decode_json(data, _Status)
    except MalformedData:
        return StatusError("the node's agent sent a malformed error response")
    return from_tree({"message": status.message, "reason": status.reason})
