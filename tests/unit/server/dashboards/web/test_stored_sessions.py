"""Tests that a dashboard session ends with the credential that created its sign-in link."""

import base64
import time
from datetime import UTC, datetime, timedelta

import aiohttp
import pytest

from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.api.kinds.edgekube_v1 import BOARDS
from edgekube.apiserver.authn.service_accounts import ServiceAccountTokenConfig
from edgekube.apiserver.base.routes import Audience, Route
from edgekube.apiserver.base.user import MASTERS, User
from edgekube.apiserver.server import ApiServerConfig
from edgekube.client import kubeconfig
from edgekube.config.paths import DASHBOARD_LINK_PATH
from edgekube.lib import pki
from edgekube.server.app.dashboards.page import DashboardPage
from tests.support.apiserver.api import Api

pytestmark = pytest.mark.attack("user", "keeps a dashboard session after losing the credential")

ACCOUNTS = "/api/v1/namespaces/default/serviceaccounts"


@pytest.fixture
def api_config():
    accounts = ServiceAccountTokenConfig(key=pki.new_key(), issuer="https://test", audiences=("api",))
    return ApiServerConfig(tokens={"admin-token": User("admin", (MASTERS,))}, account_tokens=accounts)


@pytest.fixture
async def sign_in(api_server, served, options, background):
    """Provide a function that signs in with credentials and returns a function that tries the session."""
    page = DashboardPage(api_server, options, secret=served.secret, address=lambda: "127.0.0.1")
    background(page.run())
    route = Route("POST", DASHBOARD_LINK_PATH, handler=page.handle_link_request, allow=Audience.AUTHENTICATED)
    api_server.routes.add(route)
    admin = kubeconfig.load([served.paths.kubeconfig])
    url = f"https://127.0.0.1:{options.dashboard_port}"

    async def start(**credentials):
        access = admin._replace(**{"certificate": b"", "key": b"", **credentials})
        tls = access.ssl_context()
        async with http.post(admin.server + DASHBOARD_LINK_PATH, ssl=tls, headers=access.headers()) as link:
            code = (await link.json())["code"]
        async with http.post(f"{url}/session", ssl=False, headers={"X-Edgekube-Code": code}) as session:
            cookie = session.headers["Set-Cookie"].partition(";")[0]
            headers = {"Cookie": cookie, "X-Edgekube-Key": (await session.json())["key"]}

        async def status():
            async with http.get(url + BOARDS.path(), ssl=False, headers=headers) as response:
                await response.read()
                return response.status

        return status

    async with aiohttp.ClientSession() as http:
        yield start


async def test_dashboard_session_ends_when_the_client_certificate_expires(sign_in, served, monkeypatch):
    issued = datetime.now(UTC) - pki.LEAF_LIFETIME + timedelta(hours=1)
    pair = pki.issue(
        served.secret.authorities.client, pki.Subject(name="ann", organizations=(MASTERS,)), issued
    )
    status = await sign_in(certificate=pair.certificate, key=pair.key)
    assert await status() == 200
    later = pki.not_after(pair.certificate).timestamp() + 1
    monkeypatch.setattr(time, "time", lambda: later)
    assert await status() == 401


@pytest.mark.parametrize("impersonate", ["", "joe"])
async def test_dashboard_session_is_not_inherited_by_a_new_account_with_the_same_name(
    sign_in, api_server, api_client, impersonate
):
    api = Api(api_server)
    bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings"
    subjects = [
        {"kind": "ServiceAccount", "namespace": "default", "name": "ann"},
        {"kind": "User", "name": "joe"},
    ]
    role = {"kind": "ClusterRole", "name": "cluster-admin"}
    await api.post(bindings, {"metadata": {"name": "ann"}, "roleRef": role, "subjects": subjects})
    await api.get(bindings)
    await api.post(ACCOUNTS, {"metadata": {"name": "ann"}})
    token = (await api.post(f"{ACCOUNTS}/ann/token", {"spec": {}}))["status"]["token"]
    status = await sign_in(token=token, impersonate=impersonate)
    assert await status() == 200
    (stored,) = (await api_client.list(SECRETS)).items
    assert not any(token.encode() in base64.b64decode(value) for value in stored.data.values())
    await api.delete(f"{ACCOUNTS}/ann")
    await api.post(ACCOUNTS, {"metadata": {"name": "ann"}})
    assert await status() == 401
