"""Tests the API requests that Flux (fluxcd/pkg/ssa) and Argo CD (gitops-engine) depend on."""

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
async def api_request(cluster):
    async with HttpsTransport(kubeconfig.load((cluster.config,))) as api:

        async def request(method, path, query=None, body=None, **more):
            return json.loads(
                await api.raw(method, path, query, json.dumps(body).encode() if body else b"", **more)
            )

        request.session = api.session
        yield request


async def test_server_side_apply_dry_run_of_an_applied_manifest_shows_no_drift(cluster, api_request):
    """Otherwise both tools would reapply on every sync, and Argo CD would always show OutOfSync."""
    for name in ("gitea", "vaultwarden", "adguard-home", "unifi"):
        for manifest in yaml.load_all((APPS / f"{name}.yaml").read_bytes()):
            resource = cluster.server.scheme.by_kind(manifest["apiVersion"], manifest["kind"])
            path = "/" + resource.path("default", manifest["metadata"]["name"]).lstrip("/")
            dry = FLUX | {"dryRun": "All"}
            _, live, predicted, again = [
                await api_request("PATCH", path, query, manifest, content_type=APPLY)
                for query in (dry, FLUX, dry, FLUX)
            ]
            assert predicted == live == again, path


async def test_flux_can_take_over_fields_from_kubectl_and_remove_them(api_request):
    path = "/api/v1/namespaces/default/configmaps"
    manifest = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": {"git": "1"}}
    created = await api_request(
        "POST", path, {"fieldManager": "kubectl-edit"}, manifest | {"data": {"git": "0", "by-hand": "1"}}
    )
    entries = [
        each | {"manager": FLUX["fieldManager"], "operation": "Apply"}
        for each in created["metadata"]["managedFields"]
    ]
    patch = [{"op": "replace", "path": "/metadata/managedFields", "value": entries}]
    await api_request(
        "PATCH",
        f"{path}/c",
        {"fieldManager": FLUX["fieldManager"]},
        patch,
        content_type="application/json-patch+json",
    )
    assert (await api_request("PATCH", f"{path}/c", FLUX, manifest, content_type=APPLY))["data"] == {
        "git": "1"
    }


async def test_argo_cd_can_list_and_watch_every_resource_in_discovery(cluster, api_request):
    groups = (await api_request("GET", "/apis"))["groups"]
    for root in ("/api/v1", *(f"/apis/{group['preferredVersion']['groupVersion']}" for group in groups)):
        for each in (await api_request("GET", root))["resources"]:
            if {"list", "watch"} <= set(each["verbs"]):
                path = f"{root}/{each['name']}"
                version = (await api_request("GET", path, {"limit": "500"}))["metadata"]["resourceVersion"]
                assert version not in {"", "0"}, (
                    f"{path}: client-go's RetryWatcher rejects this resourceVersion"
                )
                query = {"watch": "true", "resourceVersion": version, "allowWatchBookmarks": "true"}
                async with api_request.session.get(cluster.url + path, params=query) as watch:
                    assert watch.status == 200, path


async def test_livez_ping_returns_the_flow_control_header_that_flux_checks(cluster, api_request):
    async with api_request.session.head(f"{cluster.url}/livez/ping") as response:
        assert (response.status, "X-Kubernetes-PF-FlowSchema-UID" in response.headers) == (200, True)
