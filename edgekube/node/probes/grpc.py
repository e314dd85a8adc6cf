"""One call of grpc.health.v1.Health/Check (grpc/doc/health-checking.md). Loaded when a pod has such a probe."""

import asyncio
from typing import Annotated

from edgekube.node.plugins import grpc
from edgekube.node.plugins.protobuf import Message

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
    connection = grpc.Connection(reader, writer, client=True, max_bytes=RESPONSE_BYTES)
    headers = {":path": METHOD, ":authority": authority, "user-agent": agent}
    status = 0
    try:
        async for reply in connection.ask(headers, HealthCheckRequest(service), reply=HealthCheckResponse):
            status = reply.status
    except grpc.RpcError as error:
        if error.code == grpc.UNIMPLEMENTED:
            return f"error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {error.text}"
        return f"error: health rpc probe failed: {error}"
    if status == SERVING:
        return None
    return f'service unhealthy (responded with "{STATUSES.get(status, "UNKNOWN")}")'
