"""Tests of the discovery, version, health, metrics and OpenAPI endpoints."""

import gzip

import pytest

from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.user import ANONYMOUS
from tests.support.apiserver.prometheus import sample

AGGREGATED = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json"


async def test_legacy_discovery_lists_groups_versions_and_resources(api):
    assert (await api.get("/api"))["versions"] == ["v1"]
    groups = {group["name"]: group for group in (await api.get("/apis"))["groups"]}
    assert groups["apps"]["preferredVersion"] == {"groupVersion": "apps/v1", "version": "v1"}
    assert (await api.get("/apis/apps"))["name"] == "apps"
    core = {entry["name"]: entry for entry in (await api.get("/api/v1"))["resources"]}
    assert core["pods"]["shortNames"] == ["po"]
    assert core["pods/eviction"] | {"verbs": 0} == {
        "name": "pods/eviction",
        "singularName": "",
        "namespaced": True,
        "kind": "Eviction",
        "verbs": 0,
        "group": "policy",
        "version": "v1",
    }
    assert core["endpoints"]["singularName"] == "endpoints"
    apps = {entry["name"]: entry for entry in (await api.get("/apis/apps/v1"))["resources"]}
    assert (apps["deployments/scale"]["group"], apps["deployments/scale"]["kind"]) == ("autoscaling", "Scale")
    for path in ("/api/v2", "/apis/none", "/apis/apps/v9", "/apis/none/v1"):
        await api.get(path, code=404)


async def test_aggregated_discovery_returns_its_content_type_and_resources(api):
    response = await api.send("GET", "/apis", accept=AGGREGATED)
    assert response.content_type == "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
    tree = await api.get("/apis", accept=AGGREGATED)
    assert (tree["kind"], tree["apiVersion"]) == ("APIGroupDiscoveryList", "apidiscovery.k8s.io/v2")
    apps = next(item for item in tree["items"] if item["metadata"]["name"] == "apps")
    (version,) = apps["versions"]
    assert version["freshness"] == "Current"
    entry = next(r for r in version["resources"] if r["resource"] == "deployments")
    assert entry["responseKind"] == {"group": "apps", "version": "v1", "kind": "Deployment"}
    assert entry["scope"] == "Namespaced"
    scale = next(s for s in entry["subresources"] if s["subresource"] == "scale")
    assert scale["responseKind"] == {"group": "autoscaling", "version": "v1", "kind": "Scale"}


async def test_discovery_lists_every_resource_in_the_scheme(api):
    for resource in api.server.scheme:
        path = f"/apis/{resource.group}/{resource.version}" if resource.group else f"/api/{resource.version}"
        assert resource.plural in {entry["name"] for entry in (await api.get(path))["resources"]}


async def test_version_and_health_endpoints_respond_on_a_running_server(api):
    version = await api.get("/version")
    assert (version["major"], version["minor"]) == ("1", "37")
    assert version["gitVersion"].startswith("v1.37.0+edgekube")
    for path in ("/healthz", "/livez", "/readyz"):
        assert (await api.send("GET", path)).body == b"ok"
    assert b"[+]caches ok" in (await api.send("GET", "/readyz?verbose")).body


async def test_readyz_fails_and_livez_passes_before_caches_are_ready(make_server):
    server = make_server()
    response = await server.handler.answer(Request(method="GET", path="/readyz", user=ANONYMOUS))
    assert (response.code, b"[-]caches failed" in response.body) == (500, True)
    response = await server.handler.answer(Request(method="GET", path="/livez", user=ANONYMOUS))
    assert response.code == 200


async def test_api_server_metrics_include_request_counts_stored_object_counts_and_memory_usage(api):
    await api.get("/api/v1/namespaces/default")
    await api.get("/api/v1/namespaces/none", code=404)
    await api.get("/apis/no.such/v1/things/x", code=404)
    text = (await api.send("GET", "/metrics")).body.decode()
    labels = {"verb": "GET", "group": "", "resource": "namespaces", "subresource": "", "scope": "resource"}
    assert sample(text, "apiserver_request_total", **labels, code="200") == 1
    assert sample(text, "apiserver_request_total", **labels, code="404") == 1
    assert sample(text, "apiserver_request_duration_seconds_bucket", **labels, le="+Inf") == 2
    assert sample(text, "apiserver_request_duration_seconds_count", **labels) == 2
    assert "things" not in text, "unknown resource names from clients must not become labels"
    assert sample(text, "apiserver_current_inflight_requests", request_kind="readOnly") == 1
    assert "process_resident_memory_bytes" in text
    assert sample(text, "apiserver_storage_objects", resource="namespaces") == 4
    assert sample(text, "apiserver_longrunning_requests", verb="WATCH") == 0


async def test_unknown_path_returns_404(api):
    await api.get("/nothing", code=404)


async def test_openapi_v3_document_supports_caching_and_gzip(api):
    index = await api.get("/openapi/v3")
    entry = index["paths"]["apis/coordination.k8s.io/v1"]["serverRelativeURL"]
    response = await api.send("GET", entry)
    assert response.code == 200
    headers = dict(response.headers)
    assert "immutable" in headers["Cache-Control"]
    again = await api.send("GET", entry, if_none_match=headers["ETag"])
    assert (again.code, again.body) == (304, b"")
    compressed = await api.send("GET", entry, accept_encoding="gzip")
    assert ("Content-Encoding", "gzip") in compressed.headers
    assert gzip.decompress(compressed.body) == response.body
    document = await api.get(entry)
    assert "io.k8s.api.coordination.v1.Lease" in document["components"]["schemas"]
    await api.get("/openapi/v3/apis/none/v1", code=404)


@pytest.mark.parametrize(
    ("path", "name", "digest"),
    [
        ("/apis/apps/v1", "deployments", "8aSe+NMegvE="),
        ("/api/v1", "pods", "xPOwRZ+Yhw8="),
        # This resource is served in a different version from the one it is stored in.
        ("/apis/events.k8s.io/v1", "events", "r2yiGXH7wu8="),
        ("/apis/apps/v1", "deployments/status", None),
        ("/apis/authorization.k8s.io/v1", "subjectaccessreviews", None),
    ],
)
async def test_discovery_reports_storage_version_hash_of_stored_resources(api, path, name, digest):
    """The expected hashes come from Kubernetes (`kubectl get --raw /api/v1`)."""
    (entry,) = [entry for entry in (await api.get(path))["resources"] if entry["name"] == name]
    assert entry.get("storageVersionHash") == digest
