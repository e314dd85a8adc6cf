"""Tests the server's web dashboard for a user who may view only one namespace."""

import json
from contextlib import AsyncExitStack

import aiohttp
import pytest

from edgekube.api.errors import Forbidden, TooManyRequests
from edgekube.api.kinds.core_v1 import PODS, SECRETS, SERVICE_ACCOUNTS
from edgekube.api.kinds.rbac_v1 import CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES
from edgekube.api.resource import Key
from edgekube.apiserver.base.routes import Audience, Route
from edgekube.apiserver.base.user import User
from edgekube.apiserver.serving.connection_budget import GIB, USER_PER_GIB, ConnectionBudget
from edgekube.cli.parsing import UsageError
from edgekube.client.https import lines_of
from edgekube.config.paths import DASHBOARD_LINK_PATH
from edgekube.server.app.dashboards.page import DashboardPage, UpstreamLimit
from tests.support.dashboards import grant_view

LINK = ("dashboard", "--phone", "--token=joe-token")
WATCH_PODS = "/api/v1/namespaces/default/pods?watch=true"


@pytest.fixture
async def _page(api_server, fleet, served, options, background, monkeypatch):
    monkeypatch.setattr("edgekube.server.app.dashboards.page.machine_memory_bytes", lambda: GIB)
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
            "/apis/edgekube.io/v1{}/problems",
            "/apis/edgekube.io/v1{}/volumesummaries",
        ):
            scopes = ("/namespaces/default", "/namespaces/kube-system", "")
            assert [await status(path.format(scope)) for scope in scopes] == [200, 403, 403]
        for plural in ("boards", "interruptions", "problems"):
            assert await status(f"/apis/edgekube.io/v1/{plural}") == 403


@pytest.mark.attack("user", "blocks a component that all users share")
@pytest.mark.usefixtures("_page")
async def test_users_of_one_namespace_share_a_limit_on_links(fleet, served, monkeypatch):
    monkeypatch.setattr("edgekube.server.dashboards.web.stored_sessions.MAX_PER_USER", 2)
    await served.edgekube("dashboard", "--phone")
    for name in ("a", "b", "c"):
        await grant_view(fleet.client, name, namespace="default")
        await served.edgekube("dashboard", "--phone", f"--as={name}")
    links = (await fleet.client.list(SECRETS, fields="type=edgekube.io/dashboard-session")).items
    assert {each.metadata.annotations["edgekube.io/user"] for each in links} == {"kubernetes-admin", "b", "c"}


@pytest.fixture
async def sign_in(_page, served, options, capsys):
    """Return a function that runs a command for a link, and returns a signed-in HTTP client."""
    async with AsyncExitStack() as stack:

        async def open_session(*command):
            await served.edgekube(*command)
            code = capsys.readouterr().out.strip().partition("#code=")[2].partition("&")[0]
            http = aiohttp.ClientSession(
                f"https://127.0.0.1:{options.dashboard_port}",
                connector=aiohttp.TCPConnector(ssl=False),
                cookie_jar=aiohttp.CookieJar(unsafe=True),
            )
            await stack.enter_async_context(http)
            async with http.post("/session", headers={"X-Edgekube-Code": code}) as response:
                http.headers["X-Edgekube-Key"] = (await response.json())["key"]
            return http

        yield open_session


@pytest.mark.attack("user", "blocks a component that all users share")
async def test_watches_of_all_sessions_of_a_user_share_a_limit(sign_in):
    sessions = [await sign_in(*LINK) for _ in range(2)]
    targets = [("of", WATCH_PODS)] * 7
    responses = [await sessions[number % 2].get("/watch", params=targets) for number in range(9)]
    assert [each.status for each in responses] == [200] * 8 + [429]
    assert "too many open requests" in (await responses[-1].json())["message"]
    admin = await sign_in("dashboard", "--phone")
    async with admin.get("/watch", params=targets) as response:
        assert response.status == 200
    for response in responses:
        response.close()


@pytest.mark.attack("user", "blocks a component that all users share")
async def test_dashboard_connections_count_against_the_budget_of_the_api_server(api_server, sign_in):
    http = await sign_in(*LINK)
    # Each watch has one connection to the dashboard, and one from there to the API server.
    api_server.http.budget = ConnectionBudget(4 * GIB // USER_PER_GIB, lambda: 0)
    responses = [await http.get(WATCH_PODS) for _ in range(3)]
    assert [each.status for each in responses] == [200, 200, 429]
    assert "user joe already has 4 connections" in (await responses[-1].json())["message"]
    for response in responses:
        response.close()


@pytest.mark.attack("user", "blocks a component that all users share")
@pytest.mark.usefixtures("_page")
async def test_user_who_may_list_all_pods_has_one_limit_on_links(fleet, served, monkeypatch):
    monkeypatch.setattr("edgekube.server.dashboards.web.stored_sessions.MAX_PER_USER", 2)
    metadata = {"name": "list-pods"}
    rules = [{"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]}]
    await fleet.client.post(CLUSTER_ROLES, Key("", ""), "", {"metadata": metadata, "rules": rules})
    role = {"kind": "ClusterRole", "name": "list-pods"}
    binding = {"metadata": metadata, "roleRef": role, "subjects": [{"kind": "User", "name": "joe"}]}
    await fleet.client.post(CLUSTER_ROLE_BINDINGS, Key("", ""), "", binding)
    await fleet.client.list(CLUSTER_ROLE_BINDINGS)
    for namespace in ("a", "b", "c"):
        await served.edgekube(*LINK, f"--namespace={namespace}")
    assert len((await fleet.client.list(SECRETS, fields="type=edgekube.io/dashboard-session")).items) == 2


async def test_large_events_of_several_watches_are_not_mixed(fleet, sign_in):
    http = await sign_in(*LINK)
    await fleet.client.post(SERVICE_ACCOUNTS, Key("default", ""), "", {"metadata": {"name": "default"}})
    container = {"name": "main", "image": "busybox", "args": ["x" * 700_000]}
    pod = {"metadata": {"name": "large"}, "spec": {"containers": [container]}}
    async with http.get(
        "/watch", params=[("of", f"{WATCH_PODS}&fieldSelector=metadata.name=large")] * 3
    ) as response:
        await fleet.client.post(PODS, Key("default", ""), "", pod)
        lines = lines_of(response.content)
        events = dict([(await anext(lines)).split(b" ", 1) for _ in range(3)])
        await lines.aclose()
    assert set(events) == {b"0", b"1", b"2"}
    for event in events.values():
        assert json.loads(event)["object"]["spec"]["containers"][0]["args"] == container["args"]


def test_user_and_the_service_accounts_of_a_namespace_leave_room_for_another_page():
    limit = UpstreamLimit(GIB)
    account = User("system:serviceaccount:shop:a")
    with limit.reserve(User("joe"), 64), limit.reserve(account, 32):
        with pytest.raises(TooManyRequests, match="too many open requests"), limit.reserve(account, 32):
            pass
        with limit.reserve(User("ann"), 15):
            pass
