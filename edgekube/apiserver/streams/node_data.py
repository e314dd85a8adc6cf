"""Data of a log or a forwarded connection as the node sends it, and the Status it sends where it cannot."""

import msgspec

from edgekube.api.errors import StatusError, from_tree
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.transport.base import ERROR, STDOUT, Stream


class _Status(msgspec.Struct):
    """What is taken over of the node's Status."""

    message: str = ""
    reason: str = ""


async def receive_data(stream: Stream) -> bytes | None:
    """Return the next piece, maybe an empty one, None at the end. Raises the node's StatusError, StreamClosed."""
    while (frame := await stream.receive()) is not None:
        channel, data = frame
        if channel == ERROR:
            raise status_error(data)
        if channel == STDOUT:
            return data
    return None


def status_error(data: bytes) -> StatusError:
    """Return the error that a node's Status, JSON, stands for."""
    try:
        status = decode_json(data, _Status)
    except MalformedData:
        return StatusError("the node's agent sent an error that cannot be read")
    return from_tree({"message": status.message, "reason": status.reason})
