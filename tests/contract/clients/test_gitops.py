"""What Flux (fluxcd/pkg/ssa) and Argo CD (gitops-engine) ask of a server, request by request."""

import json

import pytest

from edgekube.client import kubeconfig
from edgekube.client.https import HttpsTransport
from edgekube.lib.formats import yaml
from tests.support.paths import REPO_ROOT

APPS = REPO_ROOT / "tests/support/data/homelab_apps"
APPLY = "application/apply-patch+yaml"
FLUX = {"fieldManager": "kustomize-controller", "force": "true"}


@pytest.fixture
async def ask(cluster):
    async with HttpsTransport(kubeconfig.load((cluster.config,))) as api:

        async def request(method, path, query=None, body=None, **more):
            return json.loads(
                await api.raw(method, path, query, json.dumps(body).encode() if body else b"", **more)
            )

        request.session = api.session
        yield request


async def test_a_dry_run_of_what_was_applied_shows_no_drift(cluster, ask):
    """Else both apply again at every round, and Argo CD shows OutOfSync for ever."""
    for name in ("gitea", "vaultwarden", "adguard-home", "unifi"):
        for tree in yaml.load_all((APPS / f"{name}.yaml").read_bytes()):
            row = cluster.server.scheme.by_kind(tree["apiVersion"], tree["kind"])
            path = "/" + row.path("default", tree["metadata"]["name"]).lstrip("/")
            dry = FLUX | {"dryRun": "All"}
            _, live, predicted, again = [
                await ask("PATCH", path, query, tree, content_type=APPLY) for query in (dry, FLUX, dry, FLUX)
            ]
            assert predicted == live == again, path


async def test_flux_takes_fields_over_from_kubectl_and_removes_them(ask):
    path = "/api/v1/namespaces/default/configmaps"
    tree = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": {"git": "1"}}
    made = await ask(
        "POST", path, {"fieldManager": "kubectl-edit"}, tree | {"data": {"git": "0", "by-hand": "1"}}
    )
    entries = [
        each | {"manager": FLUX["fieldManager"], "operation": "Apply"}
        for each in made["metadata"]["managedFields"]
    ]
    patch = [{"op": "replace", "path": "/metadata/managedFields", "value": entries}]
    await ask(
        "PATCH",
        f"{path}/c",
        {"fieldManager": FLUX["fieldManager"]},
        patch,
        content_type="application/json-patch+json",
    )
    assert (await ask("PATCH", f"{path}/c", FLUX, tree, content_type=APPLY))["data"] == {"git": "1"}


async def test_argo_cd_lists_and_watches_all_that_discovery_offers(cluster, ask):
    groups = (await ask("GET", "/apis"))["groups"]
    for root in ("/api/v1", *(f"/apis/{group['preferredVersion']['groupVersion']}" for group in groups)):
        for each in (await ask("GET", root))["resources"]:
            if {"list", "watch"} <= set(each["verbs"]):
                path = f"{root}/{each['name']}"
                version = (await ask("GET", path, {"limit": "500"}))["metadata"]["resourceVersion"]
                assert version not in {"", "0"}, f"{path}: a RetryWatcher refuses to begin there"
                query = {"watch": "true", "resourceVersion": version, "allowWatchBookmarks": "true"}
                async with ask.session.get(cluster.url + path, params=query) as watch:
                    assert watch.status == 200, path


async def test_flux_finds_that_the_server_limits_requests_itself(cluster, ask):
    async with ask.session.head(f"{cluster.url}/livez/ping") as answer:
        assert (answer.status, "X-Kubernetes-PF-FlowSchema-UID" in answer.headers) == (200, True)
