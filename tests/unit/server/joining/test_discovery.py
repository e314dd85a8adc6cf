"""Tests on which interfaces the server answers the searches of new nodes."""

import asyncio
from dataclasses import replace
from ipaddress import IPv4Interface
from unittest.mock import Mock

from edgekube.config.options import ServerOptions
from edgekube.host.board import interfaces
from edgekube.lib.aio import cancel_and_wait
from edgekube.protocol.coap import responder
from edgekube.server.joining import discovery


async def test_discovery_follows_a_late_lease_and_a_new_interface(monkeypatch):
    options = ServerOptions(advertise="127.0.0.1", bind=("0.0.0.0",))
    lan = {}
    served = asyncio.Queue()
    create = Mock(return_value=Mock(run=asyncio.Event().wait, set_interfaces=served.put_nowait))
    monkeypatch.setattr(responder, "JoinResponder", create)
    monkeypatch.setattr(interfaces, "lan_interfaces", lambda: lan)
    monkeypatch.setattr(discovery.pki, "fingerprint", str)
    monkeypatch.setattr(discovery, "SCAN_SECONDS", 0)
    monkeypatch.setattr(discovery, "UNPLUGGED_SCAN_SECONDS", 0)
    task = asyncio.create_task(
        discovery.serve_discovery(Mock(authorities=["ca"]), lambda: options, api=Mock())
    )
    try:
        await asyncio.sleep(0)
        for index, address in ((2, "192.0.2.1"), (3, "198.51.100.1")):
            options = replace(options, advertise=address)
            lan = {index: (IPv4Interface(f"{address}/24"),)}
            assert lan in [await served.get() for _ in range(3)]
            offer = create.call_args.args[0]
            assert f"https://{address}:6443" in repr(offer())
    finally:
        await cancel_and_wait(task)
