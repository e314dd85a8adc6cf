"""Tests that users cannot escalate their privileges through roles, bindings, tokens or streams."""

import asyncio
import base64
import time
from itertools import product

import aiohttp
import pytest

from tests.support.apiserver.api import JOE
from tests.support.waiting import SLOWDOWN

RBAC = "/apis/rbac.authorization.k8s.io/v1"
POD = "/api/v1/namespaces/default/pods/p"


async def grant(api, *rules):
    """Grant the rules to the user joe in all namespaces."""
    await api.post(f"{RBAC}/clusterroles", {"metadata": {"name": "joe"}, "rules": list(rules)})
    await bind(api, "joe")


async def bind(api, role, *, user=None, code=201, name="joe"):
    body = {
        "metadata": {"name": name},
        "subjects": [{"kind": "User", "name": "joe"}],
        "roleRef": {"kind": "ClusterRole", "name": role},
    }
    more = {"user": user} if user else {}
    result = await api.post(f"{RBAC}/clusterrolebindings", body, code, **more)
    for kind in ("clusterroles", "clusterrolebindings"):
        await api.get(f"{RBAC}/{kind}?limit=1")  # Wait until the caches contain the binding.
    return result


def rule(*verbs, groups=("",), resources=("pods",)):
    return {"verbs": list(verbs), "apiGroups": list(groups), "resources": list(resources)}


EDIT_ROLES = rule(
    "get", "create", "update", "patch", groups=("rbac.authorization.k8s.io",), resources=("clusterroles",)
)
EDIT_BINDINGS = rule("create", groups=("rbac.authorization.k8s.io",), resources=("clusterrolebindings",))
AGGREGATION = {"clusterRoleSelectors": [{"matchExpressions": [{"key": "x", "operator": "DoesNotExist"}]}]}


@pytest.mark.attack("user", "gains permissions through ClusterRole aggregation")
async def test_only_cluster_admin_may_write_a_role_with_an_aggregation_rule(api):
    await grant(api, EDIT_ROLES)
    message = "must have cluster-admin privileges to use an aggregationRule"
    status = await api.patch(f"{RBAC}/clusterroles/joe", {"aggregationRule": AGGREGATION}, 403, user=JOE)
    assert message in status["message"]
    body = {"metadata": {"name": "new"}, "aggregationRule": AGGREGATION}
    assert message in (await api.post(f"{RBAC}/clusterroles", body, 403, user=JOE))["message"]
    # joe cannot change an existing aggregated role either, not even its labels.
    labels = {"metadata": {"labels": {"rbac.authorization.k8s.io/aggregate-to-admin": "true"}}}
    assert message in (await api.patch(f"{RBAC}/clusterroles/edit", labels, 403, user=JOE))["message"]


async def test_user_with_wildcard_rbac_verb_may_create_a_cluster_role_for_non_resource_urls(api):
    await grant(api, rule("*", groups=("*",), resources=("*",)))
    body = {"metadata": {"name": "paths"}, "rules": [{"verbs": ["get"], "nonResourceURLs": ["/metrics"]}]}
    # The verb `*` includes `escalate`. The permission to write roles alone does not.
    await api.post(f"{RBAC}/clusterroles", body, user=JOE)


@pytest.mark.attack("user", "binds a role that does not exist yet")
async def test_ordinary_user_cannot_bind_a_role_that_does_not_exist_yet(api):
    await grant(api, EDIT_BINDINGS)
    status = await bind(api, "later", user=JOE, code=404, name="early")
    assert status["message"] == 'clusterroles.rbac.authorization.k8s.io "later" not found'
    # An administrator may create bindings before roles, because manifests come in any order.
    await bind(api, "later", name="early")


@pytest.mark.attack("user", "gains permissions through token groups or the HTTP method")
@pytest.mark.parametrize(
    ("change", "is_valid"),
    [
        ({}, True),
        ({"auth-extra-groups": "system:bootstrappers:edge,system:bootstrappers:shop"}, True),
        ({"auth-extra-groups": "system:masters"}, False),
        ({"auth-extra-groups": "system:bootstrappers:edge,system:nodes"}, False),
        ({"auth-extra-groups": "system:bootstrappers:edge\nsystem:masters"}, False),
        ({"token-id": "ffffff"}, False),
        ({"usage-bootstrap-authentication": "false"}, False),
    ],
)
async def test_bootstrap_token_with_groups_outside_system_bootstrappers_is_rejected(
    api, http_client, change, is_valid
):
    data = {
        "token-id": "abcdef",
        "token-secret": "0123456789abcdef",
        "usage-bootstrap-authentication": "true",
        **change,
    }
    await api.post(
        "/api/v1/namespaces/kube-system/secrets",
        {
            "metadata": {"name": "bootstrap-token-abcdef"},
            "type": "bootstrap.kubernetes.io/token",
            "data": {name: base64.b64encode(value.encode()).decode() for name, value in data.items()},
        },
    )
    headers = {"Authorization": "Bearer abcdef.0123456789abcdef"}
    async with http_client.get("/api/v1/nodes", headers=headers) as response:
        # A valid token is authenticated but has no permissions. An invalid token gets 401.
        assert response.status == (403 if is_valid else 401)


@pytest.fixture
async def http_client(api):
    """Yield an HTTP session for the API server that authenticates as joe by default."""
    server = await asyncio.get_running_loop().create_server(api.server.http.protocols, "127.0.0.1", 0)
    address = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    async with aiohttp.ClientSession(address, headers={"Authorization": "Bearer joe-token"}) as session:
        yield session
    server.close()


@pytest.mark.attack("user", "gains permissions through token groups or the HTTP method")
@pytest.mark.parametrize("stream", ["exec", "attach", "portforward"])
async def test_websocket_exec_attach_and_port_forward_require_the_create_permission(
    api, account, http_client, stream
):
    container = {"name": "main", "image": "localhost/x:1"}
    await api.post(POD.rpartition("/")[0], {"metadata": {"name": "p"}, "spec": {"containers": [container]}})
    await grant(api, rule("get", "list", "watch", resources=("pods", f"pods/{stream}")))
    path = f"{POD}/{stream}?command=sh&container=main&stdout=true&ports=80"

    async def handshake_status():
        with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
            await http_client.ws_connect(path, protocols=("v5.channel.k8s.io",))
        return refused.value.status

    assert await handshake_status() == 403
    await api.put(
        f"{RBAC}/clusterroles/joe",
        {"metadata": {"name": "joe"}, "rules": [rule("get", "create", resources=(f"pods/{stream}",))]},
    )
    await api.get(f"{RBAC}/clusterroles")
    assert (
        await handshake_status() == 400
    )  # The request is authorized, and then fails because the pod has no node.


@pytest.mark.attack("user", "submits small input that expands to exhaust the server")
async def test_non_admin_cannot_create_a_role_with_too_many_verb_and_resource_combinations(api):
    await grant(api, EDIT_ROLES)
    names = [f"w{n}" for n in range(30)]
    for wide in (
        rule(*names, groups=names, resources=names),
        rule("v" * 10_000, groups=names, resources=names),
    ):
        body = {"metadata": {"name": "wide"}, "rules": [wide]}
        assert (
            "Split the role" in (await api.post(f"{RBAC}/clusterroles", body, 403, user=JOE))["message"][:400]
        )
    await api.post(f"{RBAC}/clusterroles", body)


@pytest.mark.attack("user", "submits small input that expands to exhaust the server")
async def test_escalation_check_is_fast_for_a_user_whose_rules_have_the_same_hash(api):
    await grant(api, EDIT_ROLES, rule("get"))
    # CPython hashes the memory of a string, so both names have the same hash.
    rules = [rule("get") | {"resourceNames": names} for names in product(("aa", "\u6161"), repeat=14)]
    starts = range(0, len(rules), 1024)
    for start in starts:
        body = {"metadata": {"name": f"r{start}"}, "rules": rules[start : start + 1024]}
        await api.post(f"{RBAC}/clusterroles", body, user=JOE)
    for start in starts:
        await bind(api, f"r{start}", name=f"r{start}")

    started = time.thread_time()
    await api.post(f"{RBAC}/clusterroles", {"metadata": {"name": "held"}, "rules": rules[:1]}, user=JOE)
    assert time.thread_time() - started < 2 * SLOWDOWN
    body = {"metadata": {"name": "more"}, "rules": [rule("delete")]}
    assert "not currently held" in (await api.post(f"{RBAC}/clusterroles", body, 403, user=JOE))["message"]


@pytest.mark.attack("user", "creates a role or binding whose name is too long for a request that deletes it")
@pytest.mark.parametrize(
    ("plural", "fields"),
    [("roles", {}), ("rolebindings", {"roleRef": {"kind": "ClusterRole", "name": "view"}})],
)
async def test_name_of_a_role_or_binding_must_fit_into_a_url(api, plural, fields):
    path = f"{RBAC}/namespaces/default/{plural}"
    await api.post(path, {"metadata": {"name": "é" * 512}, **fields})
    for name in ("é" * 513, "a" * 300_000):
        refusal = await api.post(path, {"metadata": {"name": name}, **fields}, 422)
        assert "must be no more than 1024 " in refusal["details"]["causes"][0]["message"]


async def test_user_with_a_long_rule_can_grant_a_part_of_it(api):
    await grant(api, EDIT_ROLES, rule("get", resources=[f"r{number}" for number in range(1000)]))
    body = {"metadata": {"name": "part"}, "rules": [rule("get", resources=("r1",))]}
    await api.post(f"{RBAC}/clusterroles", body, 201, user=JOE)
