"""Tests the actions of the web page through the server's gateway, against a real API server."""

import base64
import json

import aiohttp
import pytest
from msgspec.structs import replace

from edgekube.api.kinds.apps_v1 import DEPLOYMENTS
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.kinds.core_v1 import NODES, PODS, SERVICE_ACCOUNTS
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS
from edgekube.api.resource import Key
from edgekube.apiserver.base.user import AUTHENTICATED, MASTERS, User
from edgekube.client.typed import Client
from edgekube.lib import pki
from edgekube.server.app.dashboards.page import DashboardPage
from tests.support.apiserver.api import route_request
from tests.support.dashboards import grant_view

WEB = Key("default", "web")
BARN = Key("", "barn")


@pytest.fixture
async def sign_in(api_server, fleet, served, options, background):
    """Return a function that signs a user in. Its result sends a request, and returns the status and body."""
    page = DashboardPage(api_server, options, secret=served.secret, address=lambda: "127.0.0.1")
    background(page.run())
    await grant_view(fleet.client, "joe", namespace="default")

    async def start(name):
        request = replace(
            route_request(user=User(name, (MASTERS, AUTHENTICATED) if name == "admin" else (AUTHENTICATED,))),
            headers={"authorization": f"Bearer {name}-token"},
            body=b'{"namespace": "default"}',
        )
        code = json.loads((await page.handle_link_request(request)).body)["code"]
        async with http.post("/session", headers={"X-Edgekube-Code": code}) as response:
            cookie = response.headers["Set-Cookie"].partition(";")[0]
            session = {"Cookie": cookie, "X-Edgekube-Key": (await response.json())["key"]}

        async def send(body, *, headers=None, method="POST", path="/action"):
            async with http.request(method, path, json=body, headers=session | (headers or {})) as response:
                return response.status, (await response.json()).get("message", "")

        return send

    async with aiohttp.ClientSession(
        f"https://127.0.0.1:{options.dashboard_port}", connector=aiohttp.TCPConnector(ssl=False)
    ) as http:
        yield start


async def target(fleet, resource, key):
    uid = (await fleet.client.get(resource, key)).metadata.uid
    return {"name": key.name, "uid": uid} | ({"namespace": key.namespace} if key.namespace else {})


@pytest.mark.attack("user", "acts through the dashboard without permission")
async def test_actions_run_only_with_the_permissions_of_the_user_and_only_from_the_page(fleet, sign_in):
    await fleet.add("barn")
    await fleet.deploy("web")
    await fleet.client.post(SERVICE_ACCOUNTS, Key("default", ""), "", {"metadata": {"name": "default"}})
    pod = {"metadata": {"name": "web"}, "spec": {"containers": [{"name": "c", "image": "x"}]}}
    await fleet.client.post(PODS, Key("default", ""), "", pod)
    workload = await target(fleet, DEPLOYMENTS, WEB) | {"kind": "Deployment"}
    node = await target(fleet, NODES, BARN)
    joe = await sign_in("joe")
    admin = await sign_in("admin")
    for action in (
        {"action": "restart", **workload},
        {"action": "scale", "replicas": 3, **workload},
        {"action": "cordon", "unschedulable": True, **node},
        {"action": "reboot", "bootId": "first", **node},
        {"action": "evict", **await target(fleet, PODS, WEB)},
    ):
        status, message = await joe(action)
        assert status == 403 and 'User "joe" cannot' in message, action
        # Another site can make the browser send the cookie, but it cannot read the key.
        for headers in ({"X-Edgekube-Key": ""}, {"Sec-Fetch-Site": "same-site"}):
            assert (await admin(action, headers=headers))[0] == 401
        assert (await admin(action | {"uid": "of-a-deleted-object"}))[0] in {409, 422}, action
        assert await admin(action, headers={"Sec-Fetch-Site": "same-origin"}) == (200, "")
    spec = (await fleet.client.get(DEPLOYMENTS, WEB)).spec
    assert spec.replicas == 3 and "kubectl.kubernetes.io/restartedAt" in spec.template.metadata.annotations
    barn = await fleet.client.get(NODES, BARN)
    assert barn.spec.unschedulable and barn.metadata.annotations["edgekube.io/reboot"] == "first"
    assert not (await fleet.client.list(PODS)).items

    for change in ({"name": "../../secrets/x"}, {"name": "web\n"}, {"kind": "Secret"}, {"image": "evil"}):
        assert (await admin({"action": "restart", **workload} | change))[0] == 400, change
    assert (await admin({}, method="PATCH", path=DEPLOYMENTS.path(*WEB)))[0] == 403


@pytest.mark.attack("user", "acts through the dashboard without permission")
async def test_rollout_commands_need_permission_and_apply_only_to_the_revision_that_was_shown(fleet, sign_in):
    await fleet.deploy("web")
    await fleet.roll_out("web", phase="Progressing")
    key = Key("default", "deployment-web")
    action = {"action": "rollout", "revision": "5d", **await target(fleet, STAGED_ROLLOUTS, key)}
    joe = await sign_in("joe")
    admin = await sign_in("admin")
    status, message = await joe(action | {"command": "abort"})
    assert status == 403 and 'User "joe" cannot patch' in message
    status, message = await admin(action | {"command": "abort", "revision": "older"})
    assert status == 409 and "newer pod template" in message
    for command, expected in (("pause", (True, "")), ("resume", (False, "")), ("abort", (False, "5d"))):
        assert await admin(action | {"command": command}) == (200, "")
        spec = (await fleet.client.get(STAGED_ROLLOUTS, key)).spec
        assert (spec.paused, spec.aborted_revision) == expected


async def test_each_reboot_request_changes_the_node_so_that_a_failed_reboot_is_repeated(fleet, sign_in):
    await fleet.add("barn")
    admin = await sign_in("admin")
    times = set()
    for _ in range(2):
        assert await admin({"action": "reboot", "bootId": "first", **await target(fleet, NODES, BARN)}) == (
            200,
            "",
        )
        times.add(
            (await fleet.client.get(NODES, BARN)).metadata.annotations["edgekube.io/reboot-request-time"]
        )
    assert len(times) == 2


async def test_approval_replaces_only_the_offline_node_that_the_user_has_named(api_server, fleet, sign_in):
    await fleet.add("barn", annotations={"edgekube.io/node-key": "old-key"})
    joining = Client(api_server.local(User("system:edgekube-join", (MASTERS,))))
    pem = pki.request(pki.new_key(), pki.Subject(name="system:node:pi", organizations=("system:nodes",)))
    spec = {
        "request": base64.b64encode(pem).decode(),
        "signerName": "edgekube.io/board",
        "usages": ["client auth"],
    }
    stale = {"edgekube.io/join-chosen-name": "other", "edgekube.io/join-replaces": "other-key"}
    for name, client in (("new", joining), ("spare", joining), ("forged", fleet.client)):
        body = {"metadata": {"name": name, "annotations": stale}, "spec": spec}
        await client.post(CERTIFICATE_SIGNING_REQUESTS, Key("", ""), "", body)
    admin = await sign_in("admin")

    async def metadata_of(name):
        return (await fleet.client.get(CERTIFICATE_SIGNING_REQUESTS, Key("", name))).metadata

    async def approve(name, *, send=admin, **fields):
        version = (await metadata_of(name)).resource_version
        action = {"action": "decide", "name": name, "resourceVersion": version, "decision": "Approved"}
        return await send(action | fields)

    assert "only the join requests" in (await approve("forged"))[1]
    assert "barn is online" in (await approve("spare", replaces="barn"))[1]
    await fleet.report("barn", ready="Unknown")
    assert (await approve("spare", replaces="barn", send=await sign_in("joe")))[0] == 403
    assert (await approve("spare", replaces="barn", resourceVersion="1"))[0] == 409
    assert await approve("spare", replaces="barn") == await approve("new") == (200, "")
    assert (await metadata_of("spare")).annotations == {
        "edgekube.io/join-chosen-name": "barn",
        "edgekube.io/join-replaces": "old-key",
    }
    assert not (await metadata_of("new")).annotations
