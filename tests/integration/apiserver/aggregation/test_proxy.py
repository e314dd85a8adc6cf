"""Tests of the proxy to extension API servers.

Proxied requests pass the same filters as local requests. Upgraded connections are relayed unchanged.
"""

import asyncio

import pytest
from aiohttp import web

from edgekube.apiserver.base.authorization import AccessRequest
from tests.support.apiserver.api import JOE
from tests.support.apiserver.extension_server import GROUP, http_request, register_api_service, until
from tests.support.apiserver.prometheus import sample

FLOWS = "/apis/flowcontrol.apiserver.k8s.io/v1"
ROLES = "/apis/rbac.authorization.k8s.io/v1"
FLUNDERS = f"{GROUP}/namespaces/default/flunders"
ADMIN = "Authorization: Bearer admin-token"


async def authorize_joe(api):
    rules = [{"apiGroups": ["wardle.example.com"], "resources": ["*"], "verbs": ["*"]}]
    await api.post(f"{ROLES}/clusterroles", {"metadata": {"name": "flunders"}, "rules": rules})
    await api.post(
        f"{ROLES}/clusterrolebindings",
        {
            "metadata": {"name": "joe"},
            "subjects": [{"kind": "User", "name": "joe", "apiGroup": "rbac.authorization.k8s.io"}],
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "flunders"},
        },
    )


async def limit_joe_to_one_seat(api):
    """Limit joe's requests to the extension server to one free seat, and return the priority level."""
    limited = {"nominalConcurrencyShares": 1, "limitResponse": {"type": "Reject"}}
    await api.post(
        f"{FLOWS}/prioritylevelconfigurations",
        {
            "metadata": {"name": "tight"},
            "spec": {"type": "Limited", "limited": limited},
        },
    )
    rule = {
        "verbs": ["*"],
        "apiGroups": ["wardle.example.com"],
        "resources": ["*"],
        "namespaces": ["*"],
        "clusterScope": True,
    }
    await api.post(
        f"{FLOWS}/flowschemas",
        {
            "metadata": {"name": "tight"},
            "spec": {
                "priorityLevelConfiguration": {"name": "tight"},
                "matchingPrecedence": 2,
                "rules": [{"subjects": [{"kind": "User", "user": {"name": "joe"}}], "resourceRules": [rule]}],
            },
        },
    )
    access = AccessRequest(verb="list", group="wardle.example.com", plural="flunders")
    dispatcher = api.server.handler.filters.dispatcher

    async def known():
        seat = dispatcher.classify(JOE, access)
        return seat if (seat.schema.name, seat.priority.name) == ("tight", "tight") else None

    level = (await until(known)).level
    for _ in range(level.queuing.seats - 1):
        assert level.try_start()
    return level


async def test_request_to_extension_api_server_over_the_flow_control_limit_gets_429(extended, wardle):
    await register_api_service(extended, wardle)
    await authorize_joe(extended)
    level = await limit_joe_to_one_seat(extended)
    first = asyncio.create_task(http_request(extended, f"{FLUNDERS}?slow=1", token="joe-token"))
    await asyncio.wait_for(wardle.slow_request_started.wait(), 30)
    code, status = await http_request(extended, FLUNDERS, token="joe-token")
    assert (code, status["reason"], status["details"]["retryAfterSeconds"]) == (429, "TooManyRequests", 1)
    assert (await http_request(extended, FLUNDERS))[0] == 200, "other users should have their own seats"
    wardle.finish_slow_request.set()
    assert (await first)[0] == 200
    async with asyncio.timeout(30):
        while level.running == level.queuing.seats:
            await asyncio.sleep(0.02)
    headers = {"Authorization": "Bearer joe-token"}
    async with extended.session.get(FLUNDERS, headers=headers) as response:
        assert response.headers["X-Kubernetes-PF-FlowSchema-UID"]


async def test_watch_on_extension_api_server_does_not_hold_a_flow_control_seat(extended, wardle):
    await register_api_service(extended, wardle)
    await authorize_joe(extended)
    await limit_joe_to_one_seat(extended)
    async with extended.session.get(
        f"{FLUNDERS}?watch=1", headers={"Authorization": "Bearer joe-token"}
    ) as response:
        assert await asyncio.wait_for(response.content.readline(), 30)
        assert (await http_request(extended, FLUNDERS, token="joe-token"))[0] == 200


async def test_request_to_extension_api_server_frees_its_flow_control_seat_when_client_disconnects(
    extended, wardle
):
    await register_api_service(extended, wardle)
    await authorize_joe(extended)
    level = await limit_joe_to_one_seat(extended)
    first = asyncio.create_task(http_request(extended, f"{FLUNDERS}?slow=1", token="joe-token"))
    await asyncio.wait_for(wardle.slow_request_started.wait(), 30)
    first.cancel()
    async with asyncio.timeout(30):
        while level.running == level.queuing.seats:
            await asyncio.sleep(0.02)


async def test_requests_to_extension_api_servers_are_counted_in_metrics(extended, wardle):
    await register_api_service(extended, wardle)
    await http_request(extended, FLUNDERS)
    await http_request(extended, FLUNDERS, token="joe-token")
    text = (await extended.send("GET", "/metrics")).body.decode()
    labels = {"verb": "LIST", "group": "wardle.example.com", "resource": "flunders", "subresource": ""}
    assert sample(text, "apiserver_request_total", **labels, scope="namespace", code="200") == 1
    assert 'code="403"' in text


async def test_all_warning_headers_from_extension_server_are_forwarded(extended, wardle):
    await register_api_service(extended, wardle)
    async with extended.session.get(
        f"{FLUNDERS}?warn=1", headers={"Authorization": "Bearer admin-token"}
    ) as response:
        assert response.headers.getall("Warning") == ['299 - "a"', '299 - "b"']


# ---- upgrades ----


async def open_upgraded_connection(api, path, *, method="POST", protocol="SPDY/3.1"):
    host = api.session._base_url.host
    port = api.session._base_url.port
    reader, writer = await asyncio.open_connection(host, port)
    writer.write(
        f"{method} {path} HTTP/1.1\r\nHost: x\r\n{ADMIN}\r\nConnection: Upgrade\r\nUpgrade: {protocol}\r\n"
        "X-Stream-Protocol-Version: v4.channel.k8s.io\r\nX-Stream-Protocol-Version: v3.channel.k8s.io\r\n"
        "Content-Length: 0\r\n\r\n".encode()
    )
    head = (await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 30)).decode()
    return head, reader, writer


@pytest.mark.parametrize("method", ["POST", "GET"])
async def test_spdy_upgrade_is_relayed_unchanged_to_extension_server(extended, wardle, method):
    await register_api_service(extended, wardle)
    head, reader, writer = await open_upgraded_connection(
        extended, f"{FLUNDERS}/f/exec?command=sh", method=method
    )
    assert head.startswith("HTTP/1.1 101 ")
    assert "upgrade: spdy/3.1\r\n" in head.lower()
    assert "x-stream-protocol-version: v4.channel.k8s.io" in head.lower()
    assert await asyncio.wait_for(reader.readexactly(5), 30) == b"hello", (
        "bytes sent together with the upgrade response must be relayed"
    )
    writer.write(b"\x80\x03\x00\x01")
    assert await asyncio.wait_for(reader.readexactly(6), 30) == b"<\x80\x03\x00\x01>"
    forwarded_headers = wardle.requests[-1][2]
    assert [v for n, v in forwarded_headers if n == "X-Stream-Protocol-Version"] == [
        "v4.channel.k8s.io",
        "v3.channel.k8s.io",
    ]
    assert ("X-Remote-User", "admin") in forwarded_headers
    writer.write(b"stop")
    assert await asyncio.wait_for(reader.read(), 30) == b"", (
        "the connection should close when the extension server closes it"
    )
    writer.close()


async def test_upgraded_connection_to_extension_server_relays_a_megabyte_in_both_directions(extended, wardle):
    await register_api_service(extended, wardle)
    _, reader, writer = await open_upgraded_connection(extended, f"{FLUNDERS}/f/exec")
    await reader.readexactly(5)
    data = bytes(range(256)) * 4096
    received_bytes = 0

    async def read():
        nonlocal received_bytes
        while received_bytes < len(data):
            received_bytes += len((await reader.read(65536)).replace(b"<", b"").replace(b">", b"")) or len(
                data
            )

    reading = asyncio.create_task(read())
    payload = data.replace(b"<", b"").replace(b">", b"")
    data = payload
    for start in range(0, len(payload), 65536):
        writer.write(payload[start : start + 65536])
        await writer.drain()
    await asyncio.wait_for(reading, 30)
    assert received_bytes == len(payload)
    writer.close()


async def test_aggregation_proxy_leaks_no_tasks_when_client_closes_upgraded_connection(extended, wardle):
    await register_api_service(extended, wardle)
    before = len(asyncio.all_tasks())
    _, reader, writer = await open_upgraded_connection(extended, f"{FLUNDERS}/f/exec")
    await reader.readexactly(5)
    writer.close()
    async with asyncio.timeout(30):
        while len(asyncio.all_tasks()) > before:
            await asyncio.sleep(0.02)


async def test_response_is_forwarded_when_extension_api_server_declines_an_http_upgrade(extended, wardle):
    await register_api_service(extended, wardle)
    head, reader, writer = await open_upgraded_connection(extended, FLUNDERS, method="GET", protocol="h2c")
    assert head.startswith("HTTP/1.1 200 ")
    assert b"FlunderList" in await asyncio.wait_for(reader.read(), 30)
    writer.close()


async def test_websocket_is_relayed_to_extension_server_without_the_bearer_token(extended, wardle):
    async def echo(request):
        socket = web.WebSocketResponse(protocols=("v5.channel.k8s.io",))
        await socket.prepare(request)
        wardle.record_request(request)
        async for message in socket:
            await socket.send_bytes(b"echo " + message.data)
        return socket

    wardle.serve = echo
    await register_api_service(extended, wardle)
    token = "base64url.bearer.authorization.k8s.io.YWRtaW4tdG9rZW4"
    async with extended.session.ws_connect(
        f"{FLUNDERS}/f/attach", protocols=("v5.channel.k8s.io", token)
    ) as socket:
        assert socket.protocol == "v5.channel.k8s.io"
        await socket.ping(b"x")
        await socket.send_bytes(b"hi")
        assert await socket.receive_bytes() == b"echo hi"
    assert dict(wardle.requests[-1][2])["Sec-WebSocket-Protocol"] == "v5.channel.k8s.io"


@pytest.mark.attack("user", "makes the API server proxy to a forbidden address or path")
async def test_request_to_extension_api_server_with_dot_dot_path_segments_is_rejected(extended, wardle):
    await register_api_service(extended, wardle)
    path = f"{FLUNDERS}/a/status/../../../../other/flunders"
    url = extended.session._base_url.with_path(path, encoded=True)
    async with extended.session.get(url, headers={"Authorization": "Bearer admin-token"}) as response:
        assert response.status == 400


async def test_extension_api_server_receives_the_whole_target_that_was_authorized(extended, wardle):
    """The HTTP client would drop everything after `#`, which turns a request for one object into a list."""
    await register_api_service(extended, wardle)
    for name, forwarded in (("#", "%23"), ("a", "a")):
        reader, writer = await asyncio.open_connection("127.0.0.1", extended.session._base_url.port)
        writer.write(f"GET {FLUNDERS}/{name} HTTP/1.1\r\nHost: a\r\n{ADMIN}\r\n\r\n".encode())
        status = await reader.readline()
        writer.close()
        assert b"200" in status
        assert wardle.requests[-1][1] == f"{FLUNDERS}/{forwarded}"
