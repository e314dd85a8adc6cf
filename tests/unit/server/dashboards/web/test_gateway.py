"""Tests sign-in and session permissions for the server's web dashboard.

test_local_page.py and test_server_page.py test the page itself.
"""

import asyncio
import json
import socket
import time

import aiohttp
import pytest
from msgspec.structs import replace

from edgekube.api.errors import Forbidden
from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.api.kinds.edgekube_v1 import BOARDS
from edgekube.api.kinds.rbac_v1 import CLUSTER_ROLE_BINDINGS
from edgekube.api.resource import Key, key_of
from edgekube.apiserver.base.user import ANONYMOUS, AUTHENTICATED, MASTERS, User
from edgekube.client.kubeconfig import ClientConfig
from edgekube.server.app.dashboards.page import DashboardPage
from edgekube.server.dashboards.web.files import load_files
from edgekube.server.dashboards.web.stored_sessions import StoredSessions
from edgekube.server.dashboards.web.upstream import is_allowed
from tests.support.apiserver.api import route_request

REQUESTS = "/apis/certificates.k8s.io/v1/certificatesigningrequests"


async def test_dashboard_sign_in_link_works_once_and_access_ends_when_session_is_deleted(
    api_server, fleet, served, options, background
):
    page = DashboardPage(api_server, options, secret=served.secret, address=lambda: "127.0.0.1")
    background(page.run())
    for user in (ANONYMOUS, User("joe"), User(" admin", (MASTERS,))):
        with pytest.raises(Forbidden, match="cannot list"):
            await page.handle_link_request(route_request(user=user))
    role = {"kind": "ClusterRole", "name": "system:aggregate-to-view"}
    binding = {"metadata": {"name": "joe"}, "roleRef": role, "subjects": [{"kind": "User", "name": "joe"}]}
    await fleet.client.post(CLUSTER_ROLE_BINDINGS, Key("", ""), "", binding)
    await fleet.client.list(CLUSTER_ROLE_BINDINGS)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", options.dashboard_port))
    joe = route_request(user=User("joe", (AUTHENTICATED,)))
    link = await page.handle_link_request(replace(joe, headers={"authorization": "Bearer joe-token"}))
    code = {"X-Edgekube-Code": json.loads(link.body)["code"]}

    async with aiohttp.ClientSession(
        f"https://127.0.0.1:{options.dashboard_port}", connector=aiohttp.TCPConnector(ssl=False)
    ) as http:

        async def send(path, headers, method="GET"):
            async with http.request(method, path, headers=headers) as answer:
                await answer.read()
                return answer

        index = await send("/", {})
        assert "default-src 'none'" in index.headers["Content-Security-Policy"]
        assert (await send("/", {"If-None-Match": index.headers["ETag"]})).status == 304
        first = await send("/session", code, "POST")
        second = await send("/session", code, "POST")
        value, *flags = first.headers["Set-Cookie"].split("; ")
        assert second.status == 401 and {"HttpOnly", "Secure", "SameSite=Strict"} <= set(flags)
        cookie = {"Cookie": value}
        key = {"X-Edgekube-Key": (await first.json())["key"]}
        assert [(await send(BOARDS.path(), each)).status for each in (cookie, key, cookie | key)] == [
            401,
            401,
            200,
        ]
        refused = await send(REQUESTS, cookie | key | {"Impersonate-Group": MASTERS})
        assert 'User "joe" cannot list' in (await refused.json())["message"]
        for path in ("/api/v1/configmaps", "/watch?of=/api/v1/configmaps"):
            assert (await send(path, cookie | key)).status == 403

        targets = [("of", f"{path}?watch=true") for path in ("/api/v1/pods", BOARDS.path())]
        async with http.get("/watch", params=targets, headers=cookie | key) as events:
            await fleet.add("pi")
            while (line := await events.content.readline()) == b"\n":
                pass
            assert line.startswith(b'1 {"type":"ADDED"')
            await fleet.client.delete_collection(SECRETS, namespace="kube-system")
            with pytest.raises(aiohttp.ClientPayloadError):
                await events.read()
        assert (await send(BOARDS.path(), cookie | key)).status == 401


async def test_dashboard_sessions_expire_are_limited_in_number_and_cannot_be_forged(api_client):
    now = time.time()
    sessions = StoredSessions(
        api_client,
        ClientConfig(""),
        key=b"key",
        is_valid=lambda _origin: asyncio.sleep(0, True),
        clock=lambda: now,
    )
    codes = [await sessions.create_link("joe", (), origin=b"") for _ in range(11)]
    assert [await sessions.sign_in(code, "secret") for code in codes[:2]] == [False, True]
    now += 601
    assert not await sessions.sign_in(codes[2], "late")
    await sessions.prune()
    (stored,) = sessions.informer
    for hours, is_good in ((12, False), (-13, False), (1, True)):
        now += hours * 3600
        assert bool(await sessions.user_of("secret")) == is_good
    forged = json.dumps({"user": "admin", "groups": [], "begin": now, "seconds": 60, "origin": ""})
    sessions.informer.observe_write(
        await api_client.patch(SECRETS, key_of(stored), {"stringData": {"grant": forged}})
    )
    assert await sessions.user_of("secret") is None


def test_dashboard_gateway_rejects_api_paths_that_the_web_page_does_not_need():
    pods = "/api/v1/namespaces/a/pods"
    assert is_allowed("GET", f"{pods}/b/log?follow=true")
    for path in (
        f"{pods}/b/exec",
        f"{pods}/../log",
        f"{pods}/b%2Fproxy/log",
        f"{pods}/../secrets",
        f"@host{pods}",
        f"{pods}?a\n",
    ):
        assert not is_allowed("GET", path), path
    assert not is_allowed("POST", pods) and not is_allowed("DELETE", pods)


def test_dashboard_page_is_under_300_kb_and_preloads_all_scripts():
    files = load_files()
    assert sum(len(each.plain) for each in files.values()) <= 300_000
    assert all(f'"{name[1:]}"'.encode() in files["/"].plain for name in files if name.endswith(".js"))
