"""One call of grpc.health.v1.Health/Check (grpc/doc/health-checking.md). Loaded when a pod has such a probe."""

import asyncio
from contextlib import closing
from typing import Annotated

from edgekube.lib.formats.protobuf import Message
from edgekube.lib.net import grpc

METHOD = "/grpc.health.v1.Health/Check"
RESPONSE_BYTES = 16 << 10
"""Read at most: a health status is two bytes, and frames are parsed in the event loop."""
SERVING = 1
STATUSES = {2: "NOT_SERVING", 3: "SERVICE_UNKNOWN"}


class HealthCheckRequest(Message, frozen=True):
    """The service that is asked about; "" is the whole server."""

    service: Annotated[str, 1] = ""


class HealthCheckResponse(Message, frozen=True):
    """SERVING, or a key of STATUSES."""

    status: Annotated[int, 1] = 0


async def health_failure(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, service: str, authority: str, agent: str
) -> str | None:
    """Ask once over a new connection; return what is wrong in the kubelet's words, or None."""
    channel = grpc.StreamChannel(
        reader, writer, authority=authority, user_agent=agent, max_bytes=RESPONSE_BYTES
    )
    try:
        with closing(channel):
            reply = await channel.call(METHOD, HealthCheckRequest(service), reply=HealthCheckResponse)
    except grpc.RpcError as error:
        if error.code == grpc.Status.UNIMPLEMENTED:
            return f"error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {error.text}"
        return f"error: health rpc probe failed: {error}"
    if reply.status == SERVING:
        return None
    return f'service unhealthy (responded with "{STATUSES.get(reply.status, "UNKNOWN")}")'
