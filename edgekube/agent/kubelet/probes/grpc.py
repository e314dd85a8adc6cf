"""Run a gRPC probe by calling grpc.health.v1.Health/Check (grpc/doc/health-checking.md).

The agent imports this module only when a pod has a gRPC probe.
"""

import asyncio
from contextlib import closing
from typing import Annotated

from edgekube.lib.formats.protobuf import Message
from edgekube.lib.net import grpc

METHOD = "/grpc.health.v1.Health/Check"
RESPONSE_BYTES = 16 << 10
"""The maximum response size. A health status takes two bytes, and frames are parsed in the event loop."""
SERVING = 1
STATUSES = {2: "NOT_SERVING", 3: "SERVICE_UNKNOWN"}


class HealthCheckRequest(Message, frozen=True):
    """A request for the health of a service. The name "" means the whole server."""

    service: Annotated[str, 1] = ""


class HealthCheckResponse(Message, frozen=True):
    """The health of a service. `status` is SERVING or a key of STATUSES."""

    status: Annotated[int, 1] = 0


async def health_failure(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, service: str, authority: str, agent: str
) -> str | None:
    """Send one health check over a new connection.

    Args:
        service: The service to check, or "" for the whole server.
        authority: The host and port for the :authority header.
        agent: The value of the User-Agent header.

    Returns:
        The kubelet's failure message, or None if the service is healthy.
    """
    channel = grpc.StreamChannel(
        reader, writer, authority=authority, user_agent=agent, max_bytes=RESPONSE_BYTES
    )
    try:
        with closing(channel):
            reply = await channel.call(METHOD, HealthCheckRequest(service), reply=HealthCheckResponse)
    except grpc.RpcError as error:
        if error.code == grpc.Status.UNIMPLEMENTED:
            return (
                "error: this server does not implement the grpc health protocol "
                f"(grpc.health.v1.Health): {error.text}"
            )
        return f"error: health rpc probe failed: {error}"
    if reply.status == SERVING:
        return None
    return f'service unhealthy (responded with "{STATUSES.get(reply.status, "UNKNOWN")}")'
