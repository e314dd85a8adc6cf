"""Tests that a long-running request ends when its client loses the permission for it."""

import asyncio
import socket
import time

import aiohttp
import pytest

from edgekube.client.control.recorded_times import RecordedTimes
from tests.support.apiserver.api import JOE

pytestmark = pytest.mark.attack("stolen board", "keeps a watch open after losing the permission")

CORE = "/api/v1/namespaces/default"
RBAC = "/apis/rbac.authorization.k8s.io/v1/namespaces/default"
AS_NODE = {
    "Authorization": "Bearer admin-token",
    "Impersonate-User": "system:node:one",
    "Impersonate-Group": "system:nodes",
}
DELETE_IMMEDIATELY = {"gracePeriodSeconds": 0}


@pytest.fixture
def review_seconds():
    return 0.01


@pytest.fixture
async def session(api, monkeypatch, review_seconds):
    monkeypatch.setattr("edgekube.apiserver.serving.reauthorization.REVIEW_SECONDS", review_seconds)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        serving = asyncio.create_task(api.server.serve([listening], None))
        url = f"http://127.0.0.1:{listening.getsockname()[1]}"
        async with aiohttp.ClientSession(url, timeout=aiohttp.ClientTimeout(20)) as client_session:
            yield client_session
        serving.cancel()
        await asyncio.gather(serving, return_exceptions=True)


@pytest.fixture
async def as_pod(api, account, pod):
    """Return auth headers for a pod on node "one" that mounts a Secret and may watch its namespace."""
    await api.post(f"{CORE}/secrets", {"metadata": {"name": "db"}})
    await api.post(
        f"{CORE}/pods", pod("web", nodeName="one", volumes=[{"name": "s", "secret": {"secretName": "db"}}])
    )
    named = {"metadata": {"name": "r"}}
    await api.post(
        f"{RBAC}/roles", {**named, "rules": [{"apiGroups": [""], "resources": ["*"], "verbs": ["watch"]}]}
    )
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r"}
    await api.post(
        f"{RBAC}/rolebindings",
        {**named, "roleRef": role, "subjects": [{"kind": "ServiceAccount", "name": "default"}]},
    )
    await api.get(f"{RBAC}/rolebindings")
    token = await api.post(
        f"{CORE}/serviceaccounts/default/token", {"spec": {"boundObjectRef": {"kind": "Pod", "name": "web"}}}
    )
    return {"Authorization": f"Bearer {token['status']['token']}"}


@pytest.mark.parametrize("review_seconds", [3600])
@pytest.mark.parametrize("who", ["node", "pod"])
async def test_node_watch_gets_no_secret_changes_after_the_pod_using_the_secret_is_deleted(
    api, session, as_pod, who
):
    path = f"{CORE}/secrets/db?watch=1"
    headers = AS_NODE if who == "node" else as_pod
    async with (
        session.get(path, headers=headers) as plain,
        session.ws_connect(path, headers=headers) as upgraded,
    ):
        assert b"ADDED" in await plain.content.readline()
        assert "ADDED" in await upgraded.receive_str()
        await api.delete(f"{CORE}/pods/web", DELETE_IMMEDIATELY)
        await api.patch(f"{CORE}/secrets/db", {"stringData": {"password": "new"}})
        assert await plain.content.readline() == b""
        assert (await upgraded.receive()).type is aiohttp.WSMsgType.CLOSE


@pytest.mark.parametrize("deleted", [f"{CORE}/pods/web", f"{RBAC}/rolebindings/r"])
async def test_watch_is_closed_when_its_token_or_role_binding_is_revoked(api, session, as_pod, deleted):
    path = f"{CORE}/limitranges?watch=1"
    async with (
        session.get(path, headers=as_pod) as plain,
        session.ws_connect(path, headers=as_pod) as upgraded,
    ):
        await api.delete(deleted, DELETE_IMMEDIATELY)
        with pytest.raises(aiohttp.ClientPayloadError):
            await plain.read()
        assert (await upgraded.receive(20)).type is aiohttp.WSMsgType.CLOSED


@pytest.mark.parametrize("review_seconds", [3600])
@pytest.mark.parametrize(
    "deleted", [f"{CORE}/serviceaccounts/default", f"{RBAC}/rolebindings/r", f"{RBAC}/roles/r"]
)
async def test_deleted_object_ends_access_at_once_even_if_a_finalizer_keeps_it(api, session, as_pod, deleted):
    path = f"{CORE}/limitranges?watch=1"
    await api.patch(deleted, {"metadata": {"finalizers": ["example.com/stay"]}})
    async with session.get(path, headers=as_pod) as watch:
        assert watch.status == 200
        await api.delete(deleted)
        with pytest.raises(aiohttp.ClientPayloadError):
            await watch.read()
    async with session.get(path, headers=as_pod) as refused:
        assert refused.status == (401 if "serviceaccounts" in deleted else 403)


@pytest.mark.parametrize("deleted", ["clusterroles/part", "clusterroles/whole", "clusterrolebindings/joe"])
async def test_deleted_cluster_role_or_binding_grants_nothing_while_a_finalizer_keeps_it(api, deleted):
    root = "/apis/rbac.authorization.k8s.io/v1"
    rules = [{"apiGroups": [""], "resources": ["nodes"], "verbs": ["list"]}]
    aggregation = {"clusterRoleSelectors": [{"matchLabels": {"part": "yes"}}]}
    binding = {
        "roleRef": {"kind": "ClusterRole", "name": "whole"},
        "subjects": [{"kind": "User", "name": "joe"}],
    }
    await api.post(
        f"{root}/clusterroles", {"metadata": {"name": "part", "labels": {"part": "yes"}}, "rules": rules}
    )
    await api.post(f"{root}/clusterroles", {"metadata": {"name": "whole"}, "aggregationRule": aggregation})
    await api.post(f"{root}/clusterrolebindings", {"metadata": {"name": "joe"}, **binding})
    await api.patch(f"{root}/{deleted}", {"metadata": {"finalizers": ["example.com/stay"]}})
    for plural in ("clusterroles", "clusterrolebindings"):
        await api.get(f"{root}/{plural}")
    await api.get("/api/v1/nodes", user=JOE)
    await api.delete(f"{root}/{deleted}")
    assert (await api.get(f"{root}/{deleted}"))["metadata"]["deletionTimestamp"]
    assert "cannot list" in (await api.get("/api/v1/nodes", code=403, user=JOE))["message"]


async def test_open_watch_is_closed_when_the_clock_has_passed_the_expiry_of_its_token(
    api, session, as_pod, monkeypatch
):
    async with session.get(f"{CORE}/limitranges?watch=1", headers=as_pod) as watch:
        assert watch.status == 200
        tomorrow = RecordedTimes(lambda: time.time() + 86400, time.monotonic)
        monkeypatch.setattr(api.server.services.tokens, "_times", tomorrow)
        with pytest.raises(aiohttp.ClientPayloadError):
            await watch.read()
    assert (await session.get("/api", headers=as_pod)).status == 401


@pytest.mark.parametrize("review_seconds", [3600])
async def test_watch_ends_normally_when_its_token_expires(api, session, as_pod, monkeypatch):
    monkeypatch.setattr("edgekube.apiserver.serving.reauthorization.EXPIRY_GRACE_SECONDS", 3600)
    account = (await api.get(f"{CORE}/serviceaccounts/default"))["metadata"]
    tokens = api.server.services.tokens
    # The authenticator's clock stands still, so the token is accepted however slow the machine is.
    issued = time.time()
    monkeypatch.setattr(tokens, "_times", RecordedTimes(lambda: issued, lambda: 0.0))
    token = tokens.issue("default", {"name": "default", "uid": account["uid"]}, seconds=1)
    async with session.get(f"{CORE}/services?watch=1", headers={"Authorization": f"Bearer {token}"}) as watch:
        assert watch.status == 200
        await watch.read()


async def test_constrained_impersonation_checks_the_effective_verb_and_resource(api, session):
    root = "/apis/rbac.authorization.k8s.io/v1"
    rules = [
        {"apiGroups": ["authentication.k8s.io"], "resources": ["users"], "verbs": ["impersonate:user-info"]},
        {
            "apiGroups": [""],
            "resources": ["pods", "pods/exec"],
            "verbs": [f"impersonate-on:user-info:{verb}" for verb in ("get", "list")],
        },
    ]
    await api.post(f"{root}/clusterroles", {"metadata": {"name": "deputy"}, "rules": rules})
    for name, role in (("joe", "deputy"), ("eve", "cluster-admin")):
        binding = {
            "roleRef": {"kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "User", "name": name}],
        }
        await api.post(f"{root}/clusterrolebindings", {"metadata": {"name": name}, **binding})
    await api.get(f"{root}/clusterrolebindings")
    headers = {"Authorization": "Bearer joe-token", "Impersonate-User": "eve"}
    for path, code in (
        ("pods", 200),
        ("secrets", 403),
        ("pods/p/exec", 403),
        (f"pods?a={'a' * 9000}&watch=true", 403),
    ):
        async with session.get(f"/api/v1/namespaces/default/{path}", headers=headers) as response:
            assert response.status == code, path[:20]


@pytest.mark.parametrize("is_revoked", [False, True])
async def test_request_is_refused_if_its_token_is_revoked_while_the_client_delays_the_body(
    api, session, as_pod, is_revoked
):
    rules = [{"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}]
    await api.patch(f"{RBAC}/roles/r", {"rules": rules})
    await api.get(f"{RBAC}/roles")

    async def delayed_body():
        # The server requests the body with 100 Continue after it has authenticated the client.
        if is_revoked:
            await api.delete(f"{CORE}/pods/web", DELETE_IMMEDIATELY)
        await api.patch(f"{CORE}/secrets/db", {"stringData": {"password": "new"}})
        yield b" "

    async with session.get(
        f"{CORE}/secrets/db", headers=as_pod, data=delayed_body(), expect100=True
    ) as response:
        answer = await response.json()
    if is_revoked:
        assert (response.status, answer.get("reason")) == (401, "Unauthorized")
    else:
        assert answer["data"] == {"password": "bmV3"}
