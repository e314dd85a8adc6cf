"""Tests an APIService that is backed by a real extension API server."""

import asyncio
import json
import socket

from edgekube.apiserver.aggregation.availability import AvailabilityProber
from edgekube.apiserver.aggregation.extension_server import extension_server_of
from edgekube.apiserver.dialer.service_dialer import ServiceDialer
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


async def test_api_service_stays_available_despite_one_failed_discovery_request_or_dead_endpoint(
    extended, wardle, lan_address
):
    with socket.create_server((lan_address, 0)) as closed:
        port = closed.getsockname()[1]
    await extended.post(
        "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
        {
            "metadata": {"name": "a-dead", "labels": {"kubernetes.io/service-name": "wardle"}},
            "addressType": "IPv4",
            "ports": [{"name": "", "port": port}],
            "endpoints": [{"addresses": [lan_address]}],
        },
    )
    storage = extended.server.services.registry.storage
    prober = AvailabilityProber(storage, ServiceDialer(storage, None), wardle.proxy)
    wardle.discovery_failures = 1
    found = await prober.probe(extension_server_of(api_service(caBundle=wardle.bundle)))
    assert found.reason == "Passed", found.message


AGGREGATED = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"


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
    assert "unable to get local issuer certificate" in json.dumps(found["status"])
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
