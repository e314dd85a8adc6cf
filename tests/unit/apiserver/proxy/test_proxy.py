"""Tests how the proxy subresource parses and dials its target."""

import asyncio

import pytest

from edgekube.api.errors import BadRequest
from edgekube.api.resource import Key
from edgekube.apiserver.dialer.service_dialer import Endpoint, ServiceDialer
from edgekube.apiserver.proxy.handler import parse_proxy_target
from edgekube.protocol.base import StreamClosed


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("web", ("http", "web", "")),
        ("web:80", ("http", "web", "80")),
        ("https:web:s", ("https", "web", "s")),
        ("http:web:", ("http", "web", "")),
    ],
)
def test_target_in_a_proxy_subresource_url_is_parsed_into_scheme_and_name_and_port(text, found):
    assert (
        parse_proxy_target(text).scheme,
        parse_proxy_target(text).name,
        parse_proxy_target(text).port,
    ) == found


@pytest.mark.parametrize("text", ["", "ftp:web:1", "a:b:c:d", ":80"])
def test_malformed_service_or_pod_name_in_a_proxy_url_is_rejected(text):
    with pytest.raises(BadRequest):
        parse_proxy_target(text)


async def test_service_dialer_does_not_wait_for_a_node_after_the_caller_has_given_up(api):
    opening = asyncio.Event()
    release = asyncio.Event()

    class Gateway:
        async def open(self, node, request):
            opening.set()
            await release.wait()
            raise StreamClosed("no stream")

    dialer = ServiceDialer(api.server.services.registry.storage, Gateway())
    async with (
        asyncio.timeout(5),
        dialer.endpoint(Endpoint("10.9.0.1", 80, "n1", Key("a", "p"), "u")) as address,
    ):
        reader, writer = await asyncio.open_connection(*address)
        await opening.wait()
    release.set()
    assert await reader.read() == b""
    writer.close()
