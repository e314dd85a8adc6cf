"""Accounts with few rights try to get more: by roles, bindings, tokens and streams."""

import asyncio
import base64

import aiohttp
import pytest

from tests.support.apiserver.api import JOE

RBAC = "/apis/rbac.authorization.k8s.io/v1"
POD = "/api/v1/namespaces/default/pods/p"


async def give(api, *rules):
    """Let joe do this everywhere."""
    await api.post(f"{RBAC}/clusterroles", {"metadata": {"name": "joe"}, "rules": list(rules)})
    await bind(api, "joe")


async def bind(api, role, *, user=None, code=201, name="joe"):
    body = {
        "metadata": {"name": name},
        "subjects": [{"kind": "User", "name": "joe"}],
        "roleRef": {"kind": "ClusterRole", "name": role},
    }
    more = {"user": user} if user else {}
    made = await api.post(f"{RBAC}/clusterrolebindings", body, code, **more)
    for kind in ("clusterroles", "clusterrolebindings"):
        await api.get(f"{RBAC}/{kind}")  # The caches show it from then on.
    return made


def rule(*verbs, groups=("",), resources=("pods",)):
    return {"verbs": list(verbs), "apiGroups": list(groups), "resources": list(resources)}


EDIT_ROLES = rule(
    "get", "create", "update", "patch", groups=("rbac.authorization.k8s.io",), resources=("clusterroles",)
)
EDIT_BINDINGS = rule("create", groups=("rbac.authorization.k8s.io",), resources=("clusterrolebindings",))
AGGREGATION = {"clusterRoleSelectors": [{"matchExpressions": [{"key": "x", "operator": "DoesNotExist"}]}]}


@pytest.mark.attack("user", "aggregates roles")
async def test_a_role_that_gathers_others_is_for_who_may_do_everything(api):
    await give(api, EDIT_ROLES)
    words = "must have cluster-admin privileges to use an aggregationRule"
    told = await api.patch(f"{RBAC}/clusterroles/joe", {"aggregationRule": AGGREGATION}, 403, user=JOE)
    assert words in told["message"]
    body = {"metadata": {"name": "new"}, "aggregationRule": AGGREGATION}
    assert words in (await api.post(f"{RBAC}/clusterroles", body, 403, user=JOE))["message"]
    # Neither may joe change one that is there, or its labels.
    labels = {"metadata": {"labels": {"rbac.authorization.k8s.io/aggregate-to-admin": "true"}}}
    assert words in (await api.patch(f"{RBAC}/clusterroles/edit", labels, 403, user=JOE))["message"]


async def test_all_resources_are_not_all_paths(api):
    await give(api, rule("*", groups=("*",), resources=("*",)))
    body = {"metadata": {"name": "paths"}, "rules": [{"verbs": ["get"], "nonResourceURLs": ["/metrics"]}]}
    # `*` includes the verb `escalate`; a role that may write roles and no more does not.
    await api.post(f"{RBAC}/clusterroles", body, user=JOE)


@pytest.mark.attack("user", "binds a role that does not exist yet")
async def test_a_role_that_is_not_there_yet_cannot_be_bound(api):
    await give(api, EDIT_BINDINGS)
    told = await bind(api, "later", user=JOE, code=404, name="early")
    assert told["message"] == 'clusterroles.rbac.authorization.k8s.io "later" not found'
    # An administrator prepares bindings in any order, as manifests come.
    await bind(api, "later", name="early")


@pytest.mark.attack("user", "chooses its groups and verbs")
@pytest.mark.parametrize(
    ("change", "known"),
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
async def test_a_bootstrap_token_brings_bootstrappers_groups_only(api, served, change, known):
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
    async with served.get("/api/v1/nodes", headers=headers) as answer:
        # Known and without rights, or a stranger.
        assert answer.status == (403 if known else 401)


@pytest.fixture
async def served(api):
    """The same API server over HTTP, as joe unless a request says otherwise."""
    server = await asyncio.get_running_loop().create_server(api.server.http.protocols, "127.0.0.1", 0)
    address = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    async with aiohttp.ClientSession(address, headers={"Authorization": "Bearer joe-token"}) as session:
        yield session
    server.close()


@pytest.mark.attack("user", "chooses its groups and verbs")
@pytest.mark.parametrize("stream", ["exec", "attach", "portforward"])
async def test_who_may_only_read_gets_no_shell_by_a_websocket(api, account, served, stream):
    container = {"name": "main", "image": "localhost/x:1"}
    await api.post(POD.rpartition("/")[0], {"metadata": {"name": "p"}, "spec": {"containers": [container]}})
    await give(api, rule("get", "list", "watch", resources=("pods", f"pods/{stream}")))
    path = f"{POD}/{stream}?command=sh&container=main&stdout=true&ports=80"

    async def tried():
        with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
            await served.ws_connect(path, protocols=("v5.channel.k8s.io",))
        return refused.value.status

    assert await tried() == 403
    await api.put(
        f"{RBAC}/clusterroles/joe",
        {"metadata": {"name": "joe"}, "rules": [rule("get", "create", resources=(f"pods/{stream}",))]},
    )
    await api.get(f"{RBAC}/clusterroles")
    assert await tried() == 400  # The pod has no node: past the check of rights.


@pytest.mark.attack("user", "writes little that multiplies")
async def test_a_small_role_is_not_multiplied_out_without_end(api):
    await give(api, EDIT_ROLES)
    words = [f"w{n}" for n in range(30)]
    for wide in (
        rule(*words, groups=words, resources=words),
        rule("v" * 10_000, groups=words, resources=words),
    ):
        body = {"metadata": {"name": "wide"}, "rules": [wide]}
        assert "split it" in (await api.post(f"{RBAC}/clusterroles", body, 403, user=JOE))["message"][:400]
    await api.post(f"{RBAC}/clusterroles", body)
