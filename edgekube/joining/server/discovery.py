"""Lets boards on the LAN find this server, and apply to it, by CoAP."""

import asyncio
from collections.abc import Callable
from functools import partial
from importlib import import_module

import msgspec

from edgekube.api.errors import StatusError
from edgekube.config.options import ServerOptions
from edgekube.joining.messages import JoinAnswer, JoinPending
from edgekube.joining.server.handler import JoinHandler
from edgekube.lib import pki
from edgekube.lib.aio import keep_running
from edgekube.lib.net.hosts import is_loopback, url_host

SCAN_SECONDS = 30.0
UNPLUGGED_SCAN_SECONDS = 2.0
"""Between two looks for new interfaces; the second while there is none."""
EVERYWHERE = frozenset({"0.0.0.0", "::"})


async def serve_discovery(joining: JoinHandler, options: Callable[[], ServerOptions]) -> None:
    """Answer on the LANs that the API listens on, until cancelled; `options()` are today's: the server may move."""
    if not options().discovery or all(map(is_loopback, options().bind)):
        return
    while is_loopback(options().advertise):  # noqa: ASYNC110 - until DHCP has answered
        await asyncio.sleep(UNPLUGGED_SCAN_SECONDS)
    # An interface that cannot be read is no reason to end the server.
    await keep_running(partial(_respond, joining, options), "discovery")


async def _respond(joining: JoinHandler, options: Callable[[], ServerOptions]) -> None:
    # Libraries that a server without a LAN does without.
    await asyncio.to_thread(import_module, "edgekube.transport.coap.responder")
    from edgekube.board.interfaces import lan_interfaces  # noqa: PLC0415
    from edgekube.transport.coap.link import ServerOffer  # noqa: PLC0415
    from edgekube.transport.coap.responder import JoinResponder  # noqa: PLC0415

    authority = pki.fingerprint(joining.authority)
    bound = frozenset(options().bind)
    responder = JoinResponder(
        lambda: ServerOffer(
            options().cluster, authority, f"https://{url_host(options().advertise)}:{options().port}"
        ),
        partial(answer_application, joining),
    )
    async with asyncio.TaskGroup() as group:
        group.create_task(responder.run(), name="coap")
        while True:
            served = {
                index: addresses
                for index, addresses in (await asyncio.to_thread(lan_interfaces)).items()
                if bound & {*EVERYWHERE, *(str(each.ip) for each in addresses)}
            }
            responder.set_interfaces(served)
            await asyncio.sleep(SCAN_SECONDS if served else UNPLUGGED_SCAN_SECONDS)


async def answer_application(joining: JoinHandler, body: bytes, address: str) -> tuple[int, bytes]:
    """Return status code and JSON; certificates and the cluster's settings travel by HTTPS only."""
    try:
        answer = await joining.join(body, address)
    except StatusError as error:
        return error.code, msgspec.json.encode({"message": str(error)[:300]})
    if isinstance(answer, JoinAnswer):
        answer = JoinPending(answer.nonce, "approved")
    return 201, msgspec.json.encode(answer)
