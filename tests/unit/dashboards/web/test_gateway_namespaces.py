"""Tests the server's web dashboard for a user who may view only one namespace."""

import aiohttp
import pytest

from edgekube.api.errors import Forbidden
from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.apiserver.base.routes import Audience, Route
from edgekube.app.server.dashboards.page import DashboardPage
from edgekube.cli.parsing import UsageError
from edgekube.config.paths import DASHBOARD_LINK_PATH
from tests.support.dashboards import grant_view

LINK = ("dashboard", "--phone", "--token=joe-token")


@pytest.fixture
async def _page(api_server, fleet, served, options, background):
    page = DashboardPage(api_server, options, secret=served.secret, address=lambda: "127.0.0.1")
    route = Route("POST", DASHBOARD_LINK_PATH, handler=page.handle_link_request, allow=Audience.AUTHENTICATED)
    api_server.routes.add(route)
    background(page.run())
    await grant_view(fleet.client, "joe", namespace="default")


@pytest.mark.attack("user", "reads other namespaces through the dashboard")
@pytest.mark.usefixtures("_page")
async def test_session_of_a_namespace_user_can_read_only_that_namespace(served, options, capsys):
    with pytest.raises(Forbidden, match='cannot list resource "pods"'):
        await served.edgekube(*LINK, "--namespace=kube-system")
    with pytest.raises(UsageError, match="--namespace"):
        await served.edgekube("dashboard", "--token=joe-token", "--namespace=kube-system")
    await served.edgekube(*LINK)
    code, _, namespace = capsys.readouterr().out.strip().partition("#code=")[2].partition("&namespace=")
    assert namespace == "default"
    async with aiohttp.ClientSession(
        f"https://127.0.0.1:{options.dashboard_port}",
        connector=aiohttp.TCPConnector(ssl=False),
        cookie_jar=aiohttp.CookieJar(unsafe=True),
    ) as http:
        async with http.post("/session", headers={"X-Edgekube-Code": code}) as response:
            key = {"X-Edgekube-Key": (await response.json())["key"]}

        async def status(path):
            async with http.get(path, headers=key) as response:
                assert (
                    response.status == 200 or 'User "joe" cannot list' in (await response.json())["message"]
                )
                return response.status

        for path in (
            "/api/v1{}/pods",
            "/apis/apps/v1{}/deployments",
            "/apis/edgekube.io/v1{}/workloadproblems",
        ):
            scopes = ("/namespaces/default", "/namespaces/kube-system", "")
            assert [await status(path.format(scope)) for scope in scopes] == [200, 403, 403]
        for plural in ("boards", "interruptions", "serverproblems"):
            assert await status(f"/apis/edgekube.io/v1/{plural}") == 403


@pytest.mark.attack("user", "blocks a component that all users share")
@pytest.mark.usefixtures("_page")
async def test_users_of_one_namespace_share_a_limit_on_links(fleet, served, monkeypatch):
    monkeypatch.setattr("edgekube.dashboards.web.stored_sessions.MAX_PER_USER", 2)
    await served.edgekube("dashboard", "--phone")
    for name in ("a", "b", "c"):
        await grant_view(fleet.client, name, namespace="default")
        await served.edgekube("dashboard", "--phone", f"--as={name}")
    links = (await fleet.client.list(SECRETS, fields="type=edgekube.io/dashboard-session")).items
    assert {each.metadata.annotations["edgekube.io/user"] for each in links} == {"kubernetes-admin", "b", "c"}
