"""Serves the subresource `localvolumes/archive`, which is a stream to the primary node of a volume."""

import msgspec
from aiohttp import web

from edgekube.api.edge.local_volumes import LocalVolume, primary_of
from edgekube.api.errors import Conflict
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.endpoints.handler import ApiHandler
from edgekube.apiserver.kubelet.ssh_streams import authorized_object, relay_to_node
from edgekube.protocol.base import VOLUME_ARCHIVE, StreamGateway, StreamRequest


async def serve_archive(
    raw: web.BaseRequest, request: Request, *, handler: ApiHandler, gateway: StreamGateway | None
) -> web.StreamResponse:
    """Authorize an export or an import, and relay its WebSocket. Raise StatusError if it is refused."""
    volume = msgspec.convert(await authorized_object(request, handler), LocalVolume)
    name = volume.metadata.name
    if (primary := primary_of(volume)) is None:
        raise Conflict(f"the volume {name} is being deleted")
    opening = StreamRequest(kind=VOLUME_ARCHIVE, volume=name, uid=request.query.get("import", ""))
    purpose = f"an {'import' if opening.uid else 'export'} of the volume {name}"
    return await relay_to_node(
        raw, request, gateway=gateway, node=primary.node, opening=opening, purpose=purpose
    )
