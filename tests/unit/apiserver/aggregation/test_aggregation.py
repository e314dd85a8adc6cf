"""Tests of local APIServices, and of an APIService that is backed by a real extension API server."""

import asyncio
import json

from edgekube.api.kinds.core_v1 import PODS
from edgekube.apiserver.aggregation.autoregister import desired_api_services, plan
from edgekube.apiserver.aggregation.extension_server import headers_of
from edgekube.apiserver.base.user import User
from edgekube.apiserver.endpoints import virtual_resources
from tests.support.apiserver.extension_server import (
    API_SERVICES,
    DEFAULT,
    GROUP,
    SECONDS,
    api_service,
    available,
    http_request,
    register_api_service,
    until,
    wait_for_availability,
)

AGGREGATED = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"


async def names(api):
    return {item["metadata"]["name"] for item in (await api.get(API_SERVICES))["items"]}


# ---- local APIServices ----


async def test_every_group_version_has_an_api_service(api):
    resources = (*api.server.scheme, *(entry.resource for entry in virtual_resources.NOT_STORED))
    expected = {f"{resource.version}.{resource.group}" for resource in resources}

    async def is_registered():
        return await names(api) == expected

    await until(is_registered)
    items = {item["metadata"]["name"]: item for item in (await api.get(API_SERVICES))["items"]}
    assert {available(item) for item in items.values()} == {("True", "Local")}
    assert items["v1."]["spec"] == {"groupPriorityMinimum": 18000, "version": "v1", "versionPriority": 1}
    assert items["v1.apps"]["spec"]["group"] == "apps"
    table = await api.get(f"{API_SERVICES}/v1.apps", accept="application/json;as=Table;v=v1;g=meta.k8s.io")
    assert table["rows"][0]["cells"][:3] == ["v1.apps", "Local", "True"]


def definition():
    return {
        "metadata": {"name": "flunders.wardle.example.com"},
        "spec": {
            "group": "wardle.example.com",
            "scope": "Namespaced",
            "names": {
                "plural": "flunders",
                "singular": "flunder",
                "kind": "Flunder",
                "listKind": "FlunderList",
            },
            "versions": [
                {
                    "name": "v1alpha1",
                    "served": True,
                    "storage": True,
                    "schema": {
                        "openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
                    },
                }
            ],
        },
    }


async def test_api_service_is_created_and_deleted_with_its_crd(api):
    path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
    await api.post(path, definition())

    async def is_registered():
        return "v1alpha1.wardle.example.com" in await names(api)

    await until(is_registered)
    spec = (await api.get(f"{API_SERVICES}/v1alpha1.wardle.example.com"))["spec"]
    assert (spec["groupPriorityMinimum"], spec["versionPriority"]) == (1000, 100)  # As in kube-apiserver.
    built_in = (await api.get(f"{API_SERVICES}/v1.apps"))["spec"]
    assert built_in["groupPriorityMinimum"] > spec["groupPriorityMinimum"]
    await api.delete(f"{path}/flunders.wardle.example.com")

    async def gone():
        return not await is_registered()

    await until(gone)
    assert "v1.apps" in await names(api)


async def test_deleted_built_in_api_service_is_recreated(api):
    async def is_registered():
        return "v1.apps" in await names(api)

    await until(is_registered)
    uid = (await api.get(f"{API_SERVICES}/v1.apps"))["metadata"]["uid"]
    await api.delete(f"{API_SERVICES}/v1.apps")

    async def is_recreated():
        found = await api.call("GET", f"{API_SERVICES}/v1.apps")
        return found["metadata"].get("uid", uid) != uid

    await until(is_recreated)


async def test_extension_server_can_take_over_a_built_in_api_group(extended, wardle):
    """For example, metrics-server takes over metrics.k8s.io in this way."""
    name = f"{API_SERVICES}/v1beta1.metrics.k8s.io"

    async def is_registered():
        return (await extended.send("GET", name)).code == 200

    await until(is_registered)
    service = {"namespace": "default", "name": "wardle"}
    await extended.patch(name, {"spec": {"service": service, "caBundle": wardle.bundle}})

    async def is_taken_over():
        return available(await extended.get(name)) == ("True", "Passed")

    await until(is_taken_over)
    assert (await http_request(extended, "/apis/metrics.k8s.io/v1beta1/nodes"))[1] == {
        "kind": "FlunderList",
        "items": [],
    }
    await extended.delete(name)

    async def local():
        found = await extended.call("GET", name)
        return found["kind"] == "APIService" and available(found) == ("True", "Local")

    await until(local)
    assert (await http_request(extended, "/apis/metrics.k8s.io/v1beta1/nodes"))[1][
        "kind"
    ] == "NodeMetricsList"


async def test_disabled_metrics_api_service_is_deleted_so_that_an_add_on_can_create_it(
    make_server, start, store, server_config
):
    name = "v1beta1.metrics.k8s.io"

    async def is_registered():
        return name in await names(api)

    async def is_deleted():
        return not await is_registered()

    async with start(make_server(store)) as api:
        await until(is_registered)
    server_config["register_metrics_api"] = False
    async with start(make_server(store)) as api:
        await until(is_deleted)
        assert "v1.apps" in await names(api)
        spec = {
            "service": {"name": "metrics-server", "namespace": "kube-system"},
            "group": "metrics.k8s.io",
            "version": "v1beta1",
            "insecureSkipTLSVerify": True,
            "groupPriorityMinimum": 100,
            "versionPriority": 100,
        }
        assert (await api.send("POST", API_SERVICES, {"metadata": {"name": name}, "spec": spec})).code == 201

        async def is_taken_over():
            return available(await api.get(f"{API_SERVICES}/{name}")) == ("False", "ServiceNotFound")

        await until(is_taken_over)


def test_api_service_reconciliation_changes_only_automanaged_local_api_services():
    desired = desired_api_services([PODS])
    assert list(desired) == ["v1."]
    managed_labels = {"kube-aggregator.kubernetes.io/automanaged": "true"}
    with_service = {
        "metadata": {"name": "v1.b", "labels": managed_labels},
        "spec": {"service": {"name": "x"}},
    }
    unmanaged = {"metadata": {"name": "v1.a"}, "spec": {}}
    stale = {"metadata": {"name": "v1.c", "labels": managed_labels}, "spec": {}}
    assert plan(desired, [with_service, unmanaged, stale]).create == [desired["v1."]]
    assert plan(desired, [with_service, unmanaged, stale]).delete == ["v1.c"]
    changed = {
        "metadata": {"name": "v1.", "labels": managed_labels},
        "spec": {"version": "v1", "versionPriority": 9},
    }
    assert plan(desired, [changed]).replace == [desired["v1."]]
    assert plan(desired, [changed | {"metadata": {"name": "v1."}}]).replace == []


# ---- extension API servers ----


async def test_request_is_forwarded_to_extension_server_with_the_authenticated_user(extended, wardle):
    await register_api_service(extended, wardle)
    code, created = await http_request(
        extended,
        f"{GROUP}/namespaces/default/flunders?dryRun=All",
        "POST",
        json={"metadata": {"name": "f"}},
        headers={"X-Remote-User": "root", "X-Remote-Group": "system:masters", "X-Other": "1"},
    )
    assert (code, created["metadata"]["name"]) == (201, "f")
    method, path, headers = wardle.requests[-1]
    assert (method, path) == ("POST", f"{GROUP}/namespaces/default/flunders?dryRun=All")
    remote = [(name, value) for name, value in headers if name.lower().startswith("x-remote-")]
    assert remote == [
        ("X-Remote-User", "admin"),
        ("X-Remote-Group", "system:masters"),
        ("X-Remote-Group", "system:authenticated"),
    ]
    assert dict(headers)["X-Other"] == "1"
    assert dict(headers)["Host"] == "wardle.default.svc"
    assert "Authorization" not in dict(headers)
    subject = dict(pair for part in wardle.peers[-1]["subject"] for pair in part)
    assert subject["commonName"] == "front-proxy-client"
    assert (await http_request(extended, f"{GROUP}/flunders"))[1]["items"] == [{"metadata": {"name": "f"}}]


async def test_unauthorized_request_is_not_forwarded_to_extension_server(extended, wardle):
    await register_api_service(extended, wardle)
    before = len([request for request in wardle.requests if request[1] != GROUP])
    code, status = await http_request(extended, f"{GROUP}/flunders", token="joe-token")
    assert (code, status["reason"]) == (403, "Forbidden")
    assert len([request for request in wardle.requests if request[1] != GROUP]) == before


async def test_watch_events_from_extension_server_are_streamed(extended, wardle):
    await register_api_service(extended, wardle)
    headers = {"Authorization": "Bearer admin-token"}
    async with extended.session.get(f"{GROUP}/flunders?watch=1", headers=headers) as response:
        assert (
            await asyncio.wait_for(response.content.readline(), SECONDS) == b'{"type":"ADDED","object":{}}\n'
        )


async def test_discovery_includes_resources_of_extension_server(extended, wardle):
    await register_api_service(extended, wardle)
    groups = {group["name"]: group for group in (await extended.get("/apis"))["groups"]}
    assert groups["wardle.example.com"]["preferredVersion"]["groupVersion"] == "wardle.example.com/v1alpha1"
    assert (await extended.get("/apis/wardle.example.com"))["versions"][0]["version"] == "v1alpha1"
    assert [r["name"] for r in (await extended.get(GROUP))["resources"]] == ["flunders", "flunders/status"]
    found = {
        item["metadata"]["name"]: item for item in (await extended.get("/apis", accept=AGGREGATED))["items"]
    }
    (version,) = found["wardle.example.com"]["versions"]
    kind = {"group": "wardle.example.com", "version": "v1alpha1", "kind": "Flunder"}
    assert version == {
        "version": "v1alpha1",
        "freshness": "Current",
        "resources": [
            {
                "resource": "flunders",
                "singularResource": "flunder",
                "scope": "Namespaced",
                "responseKind": kind,
                "shortNames": ["fl"],
                "verbs": ["create", "get", "list", "watch"],
                "subresources": [{"subresource": "status", "responseKind": kind, "verbs": ["get"]}],
            }
        ],
    }


async def test_unavailable_extension_server_does_not_affect_other_api_groups(extended, wardle):
    await register_api_service(extended, wardle)
    await wardle.stop()
    code, status = await http_request(extended, f"{GROUP}/flunders")
    assert (code, status["reason"]) == (503, "ServiceUnavailable")
    await extended.patch(
        f"{API_SERVICES}/v1alpha1.wardle.example.com",
        {"spec": {"versionPriority": 11, "service": {"port": 444}}},
    )
    found = await wait_for_availability(extended, ("False", "ServicePortError"))
    assert "is not listening on port 444" in json.dumps(found["status"])
    await extended.patch(f"{API_SERVICES}/v1alpha1.wardle.example.com", {"spec": {"service": {"port": 443}}})
    await wait_for_availability(extended, ("False", "FailedDiscoveryCheck"))
    assert (await http_request(extended, f"{GROUP}/flunders"))[1]["message"] == "service unavailable"
    assert (await http_request(extended, f"{DEFAULT}/pods"))[0] == 200
    found = {
        item["metadata"]["name"]: item for item in (await extended.get("/apis", accept=AGGREGATED))["items"]
    }
    assert found["wardle.example.com"]["versions"][0]["freshness"] == "Stale"
    assert found["apps"]["versions"][0]["freshness"] == "Current"
    metrics = (await extended.send("GET", "/metrics")).body.decode()
    assert 'aggregator_unavailable_apiservice{name="v1alpha1.wardle.example.com"} 1.0' in metrics
    await extended.delete(f"{API_SERVICES}/v1alpha1.wardle.example.com")

    async def is_removed():
        return (await http_request(extended, f"{GROUP}/flunders"))[0] == 404

    await until(is_removed)


async def test_extension_server_certificate_is_verified_unless_verification_is_disabled(extended, wardle):
    await extended.post(API_SERVICES, api_service())
    found = await wait_for_availability(extended, ("False", "FailedDiscoveryCheck"))
    assert "certificate verify failed" in json.dumps(found["status"])
    await extended.replace(
        f"{API_SERVICES}/v1alpha1.wardle.example.com", api_service(insecureSkipTLSVerify=True)
    )
    await wait_for_availability(extended, ("True", "Passed"))
    assert (await http_request(extended, f"{GROUP}/flunders"))[0] == 200


async def test_api_service_with_missing_service_reports_service_not_found(extended, wardle):
    missing = {"namespace": "default", "name": "none"}
    await extended.post(API_SERVICES, api_service(caBundle=wardle.bundle, service=missing))
    found = await wait_for_availability(extended, ("False", "ServiceNotFound"))
    assert 'service/none in \\"default\\" is not present' in json.dumps(found["status"])


async def test_authentication_config_map_for_extension_servers_is_published(extended, wardle):
    path = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication"
    data = (await extended.get(path))["data"]
    assert data["requestheader-client-ca-file"] == wardle.authority
    assert json.loads(data["requestheader-allowed-names"]) == ["front-proxy-client"]
    assert data["client-ca-file"] == "CLIENTS"


def test_aggregation_proxy_encodes_user_identity_in_x_remote_headers():
    user = User("jane", ("a", "b"), "u-1", {"example.com/scope x": ("1", "2")})
    assert list(headers_of(user)) == [
        ("X-Remote-User", "jane"),
        ("X-Remote-Uid", "u-1"),
        ("X-Remote-Group", "a"),
        ("X-Remote-Group", "b"),
        ("X-Remote-Extra-example.com%2Fscope%20x", "1"),
        ("X-Remote-Extra-example.com%2Fscope%20x", "2"),
    ]
