"""Let nodes on the LAN discover this server and send it join requests over CoAP."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from importlib import import_module

import msgspec

from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.user import ANONYMOUS
from edgekube.config.joining.messages import JoinPending
from edgekube.config.membership import JOIN_PATH
from edgekube.config.options import ServerOptions
from edgekube.lib import pki
from edgekube.lib.net.hosts import is_loopback, url_host
from edgekube.lib.tasks import TaskGroup
from edgekube.server.joining.handler import JoinHandler

SCAN_SECONDS = 30.0
"""The interval between scans for new network interfaces."""
UNPLUGGED_SCAN_SECONDS = 2.0
"""The interval between scans while there is no usable interface."""
WILDCARD_ADDRESSES = frozenset({"0.0.0.0", "::"})
USER_AGENT = "edgekube-coap"
"""The user agent in the audit events of join requests that arrive over CoAP."""

Api = Callable[[Request], Awaitable[Response]]
"""Serves a request through the API server's filter chain."""


async def serve_discovery(joining: JoinHandler, options: Callable[[], ServerOptions], *, api: Api) -> None:
    """Answer the CoAP requests with which new nodes discover this server, until canceled.

    Requests are answered on every LAN on which the API server listens. Return immediately if discovery is
    disabled or the API server listens only on loopback.

    Args:
        joining: The handler for join requests.
        options: A function that returns the current options, because the server's address can change.
        api: Serves the join route.
    """
    if not options().discovery or all(map(is_loopback, options().bind)):
        return
    while is_loopback(options().advertise):  # noqa: ASYNC110 - wait for DHCP
        await asyncio.sleep(UNPLUGGED_SCAN_SECONDS)
    # Import these lazily, because a server without a LAN does not need them.
    await asyncio.to_thread(import_module, "edgekube.protocol.coap.responder")
    from edgekube.host.board.interfaces import lan_interfaces  # noqa: PLC0415
    from edgekube.protocol.coap.protocol import ServerOffer  # noqa: PLC0415
    from edgekube.protocol.coap.responder import JoinResponder  # noqa: PLC0415

    authority, *former = map(pki.fingerprint, joining.authorities)
    bound = frozenset(options().bind)
    responder = JoinResponder(
        lambda: ServerOffer(
            options().cluster,
            authority,
            f"https://{url_host(options().advertise)}:{options().port}",
            tuple(former),
        ),
        partial(handle_coap_request, api),
    )
    async with TaskGroup() as group:
        group.create_task(responder.run(), name="coap")
        while True:
            served = {
                index: addresses
                for index, addresses in (await asyncio.to_thread(lan_interfaces)).items()
                if bound & {*WILDCARD_ADDRESSES, *(str(each.ip) for each in addresses)}
            }
            responder.set_interfaces(served)
            await asyncio.sleep(SCAN_SECONDS if served else UNPLUGGED_SCAN_SECONDS)


async def handle_coap_request(api: Api, body: bytes, address: str) -> tuple[int, bytes]:
    """Handle a join request that arrived over CoAP.

    An approved request gets only the message "approved". Certificates and cluster settings are sent only over
    HTTPS.

    Args:
        api: Serves the join route.
        body: The JSON-encoded JoinRequest.
        address: The IP address of the sender.

    Returns:
        The HTTP status code and the JSON body of the response.
    """
    headers = {"user-agent": USER_AGENT}
    response = await api(
        Request(method="POST", path=JOIN_PATH, user=ANONYMOUS, peer=address, headers=headers, body=body)
    )
    if response.code == HTTPStatus.ACCEPTED:
        return 201, response.body
    answer = msgspec.json.decode(response.body)
    if response.code == HTTPStatus.OK:
        return 201, msgspec.json.encode(JoinPending(answer["nonce"], "approved"))
    return response.code, msgspec.json.encode({"message": answer["message"][:300]})
