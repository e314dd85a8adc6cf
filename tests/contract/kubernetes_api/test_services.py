"""Conformance tests for the Service, Endpoints, EndpointSlice, ServiceCIDR and IPAddress APIs.

They follow Kubernetes' [sig-network] tests, but send no traffic to Services.
"""

import asyncio

import pytest


def service(name, **spec):
    return {"metadata": {"name": name}, "spec": {"ports": [{"name": "http", "port": 80}], **spec}}


async def test_kubernetes_service_exposes_https_and_has_endpoints(api):
    found = await api.get("/api/v1/namespaces/default/services/kubernetes")
    assert [(port["name"], port["port"]) for port in found["spec"]["ports"]] == [("https", 443)]
    slices = await api.items(
        "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?labelSelector=kubernetes.io/service-name=kubernetes"
    )
    assert slices[0]["endpoints"]
    endpoints = await api.get("/api/v1/namespaces/default/endpoints/kubernetes")
    assert endpoints["subsets"][0]["addresses"]


async def test_listing_services_in_all_namespaces_includes_the_kubernetes_service(api):
    listed = await api.items("/api/v1/services")
    assert "kubernetes" in [item["metadata"]["name"] for item in listed]


async def test_service_status_changes_are_applied_and_delivered_to_watchers(api, unique):
    path = f"{api.base}/services"
    rv = (await api.get(path))["metadata"]["resourceVersion"]
    manifest = service(unique, type="LoadBalancer", allocateLoadBalancerNodePorts=False)
    async with api.watch(path, resourceVersion=rv) as watch:
        await api.post(path, manifest)
        assert (await watch())[0] == "ADDED"
        balancer = {"status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.1"}]}}}
        patch = {"metadata": {"annotations": {"patchedstatus": "true"}}, **balancer}
        patched = await api.patch(f"{path}/{unique}/status", patch)
        assert patched["status"]["loadBalancer"]["ingress"] == [{"ip": "203.0.113.1", "ipMode": "VIP"}]
        condition = {
            "type": "StatusUpdate",
            "status": "True",
            "reason": "E2E",
            "message": "m",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        }
        await api.update(
            f"{path}/{unique}/status", lambda tree: tree["status"].update(conditions=[condition])
        )
        strategic = {"spec": {"ports": [{"port": 80, "targetPort": 8080}]}}
        await api.patch(f"{path}/{unique}", strategic, kind="strategic-merge-patch+json")
        seen = [await watch() for _ in range(3)]
        assert [event_type for event_type, _ in seen] == ["MODIFIED"] * 3
        assert seen[1][1]["status"]["conditions"][0]["type"] == "StatusUpdate"
        assert seen[2][1]["spec"]["ports"][0]["targetPort"] == 8080
        await api.delete(f"{path}/{unique}")
        assert (await watch())[0] == "DELETED"


async def test_services_can_be_deleted_as_a_collection_by_label(api):
    path = f"{api.base}/services"
    for number, kept in enumerate((True, False, False)):
        tree = service(f"s{number}")
        tree["metadata"]["labels"] = {"kept": str(kept).lower()}
        await api.post(path, tree)
    await api.delete(f"{path}?labelSelector=kept=false")
    assert [item["metadata"]["name"] for item in await api.items(path)] == ["s0"]


@pytest.mark.parametrize("kind", ["ClusterIP", "NodePort"])
async def test_service_type_can_change_from_external_name_and_back(api, kind):
    path = f"{api.base}/services"
    await api.post(path, service("s", type="ExternalName", externalName="foo.example.com"))

    def change_type(tree):
        tree["spec"].pop("externalName", None)
        tree["spec"]["type"] = kind

    spec = (await api.update(f"{path}/s", change_type))["spec"]
    assert spec["clusterIP"] not in {"", "None"}
    assert spec["clusterIPs"] == [spec["clusterIP"]]
    assert ("nodePort" in spec["ports"][0]) == (kind == "NodePort")

    def change_to_external_name(tree):
        tree["spec"] |= {"type": "ExternalName", "externalName": "foo.example.com"}
        for field in ("clusterIP", "clusterIPs"):
            tree["spec"].pop(field)

    spec = (await api.update(f"{path}/s", change_to_external_name))["spec"]
    assert spec["externalName"] == "foo.example.com"
    assert "clusterIP" not in spec
    assert "nodePort" not in spec["ports"][0]


async def test_disabling_session_affinity_clears_the_default_affinity_config(api):
    path = f"{api.base}/services"
    result = await api.post(path, service("s", sessionAffinity="ClientIP"))
    assert result["spec"]["sessionAffinityConfig"] == {"clientIP": {"timeoutSeconds": 10800}}
    result = await api.patch(f"{path}/s", {"spec": {"sessionAffinity": "None"}})
    assert "sessionAffinityConfig" not in result["spec"]


async def endpoints_of(api, name):
    slices = await api.items(
        f"{api.collection_path('discovery.k8s.io/v1', 'endpointslices')}"
        f"?labelSelector=kubernetes.io/service-name={name}"
    )
    return {
        (endpoint["targetRef"]["name"], port["port"])
        for endpoint_slice in slices
        for endpoint in endpoint_slice.get("endpoints") or ()
        for port in endpoint_slice.get("ports") or ()
        if (endpoint.get("conditions") or {}).get("ready")
    }


async def test_endpoint_slices_follow_the_pods_of_a_service(api, pod):
    await api.post(f"{api.base}/services", service("s", selector={"app": "x"}))

    async def wait_for_endpoints(*expected):
        async def check():
            return await endpoints_of(api, "s") == {(name, 80) for name in expected}

        await api.until(check)

    await wait_for_endpoints()
    await api.post(f"{api.base}/pods", pod("a", labels={"app": "x"}))
    await wait_for_endpoints("a")
    await api.post(f"{api.base}/pods", pod("b", labels={"app": "x"}))
    await wait_for_endpoints("a", "b")
    await api.delete(f"{api.base}/pods/a")
    await wait_for_endpoints("b")
    found = await api.wait_for(f"{api.base}/endpoints/s", lambda tree: bool(tree.get("subsets")))
    assert found["subsets"][0]["addresses"][0]["targetRef"]["name"] == "b"
    await api.delete(f"{api.base}/services/s")

    async def none():
        path = api.collection_path("discovery.k8s.io/v1", "endpointslices")
        return await api.items(f"{path}?labelSelector=kubernetes.io/service-name=s") == []

    await api.until(none)


async def test_custom_endpoints_are_mirrored_to_endpoint_slices(api):
    await api.post(f"{api.base}/services", service("s"))
    subset = {"addresses": [{"ip": "192.0.2.1"}], "ports": [{"name": "http", "port": 80}]}
    await api.post(f"{api.base}/endpoints", {"metadata": {"name": "s"}, "subsets": [subset]})
    path = api.collection_path("discovery.k8s.io/v1", "endpointslices")

    def mirrored(*addresses):
        async def check():
            found = await api.items(f"{path}?labelSelector=kubernetes.io/service-name=s")
            actual = [
                a
                for endpoint_slice in found
                for endpoint in endpoint_slice.get("endpoints") or ()
                for a in endpoint["addresses"]
            ]
            return actual == list(addresses)

        return check

    await api.until(mirrored("192.0.2.1"))
    subset["addresses"][0]["ip"] = "192.0.2.2"
    await api.patch(f"{api.base}/endpoints/s", {"subsets": [subset]})
    await api.until(mirrored("192.0.2.2"))
    await api.delete(f"{api.base}/endpoints/s")
    await api.until(mirrored())


async def test_endpoints_can_be_created_updated_patched_and_deleted(api):
    path = f"{api.base}/endpoints"
    subset = {"addresses": [{"ip": "192.0.2.24"}], "ports": [{"name": "http", "port": 80, "protocol": "TCP"}]}
    await api.post(path, {"metadata": {"name": "e", "labels": {"test": "static"}}, "subsets": [subset]})
    await api.update(f"{path}/e", lambda tree: tree["metadata"]["labels"].update({"test": "updated"}))
    patch = {
        "metadata": {"labels": {"test": "patched"}},
        "subsets": [{**subset, "addresses": [{"ip": "192.0.2.25"}]}],
    }
    patched = await api.patch(f"{path}/e", patch, kind="strategic-merge-patch+json")
    assert patched["subsets"][0]["addresses"] == [{"ip": "192.0.2.25"}]
    assert patched["metadata"]["labels"] == {"test": "patched"}
    await api.delete(f"{path}?labelSelector=test=patched")
    await api.get(f"{path}/e", 404)


async def test_service_cidr_and_ip_address_objects_support_the_standard_api_operations(api, unique):
    root = "/apis/networking.k8s.io/v1"
    cidr = {"metadata": {"name": unique, "labels": {"special": unique}}, "spec": {"cidrs": ["10.77.0.0/28"]}}
    await api.post(f"{root}/servicecidrs", cidr)

    def ready(tree):
        return any(
            c["type"] == "Ready" and c["status"] == "True"
            for c in tree.get("status", {}).get("conditions") or ()
        )

    await api.wait_for(f"{root}/servicecidrs/{unique}", ready)
    await api.patch(f"{root}/servicecidrs/{unique}", {"metadata": {"annotations": {"patched": "true"}}})
    status = await api.patch(f"{root}/servicecidrs/{unique}", {"spec": {"cidrs": ["10.78.0.0/28"]}}, 422)
    assert "field is immutable" in status["message"]
    created = await api.post(f"{api.base}/services", service("s", clusterIP="10.77.0.5"))
    address = await api.get(f"{root}/ipaddresses/{created['spec']['clusterIP']}")
    assert address["spec"]["parentRef"]["name"] == "s"
    await api.delete(f"{api.base}/services/s")
    await api.get(f"{root}/ipaddresses/10.77.0.5", 404)
    by_hand = {
        "metadata": {"name": "10.77.0.6", "labels": {"special": unique}},
        "spec": {"parentRef": {"resource": "services", "name": "t", "namespace": api.namespace}},
    }
    await api.post(f"{root}/ipaddresses", by_hand)
    await api.post(f"{root}/ipaddresses", {**by_hand, "metadata": {"name": "10.77.0.06"}}, 422)
    assert len(await api.items(f"{root}/ipaddresses?labelSelector=special={unique}")) == 1
    await api.delete(f"{root}/ipaddresses?labelSelector=special={unique}")
    await api.delete(f"{root}/servicecidrs/{unique}")
    await api.wait_until_deleted(f"{root}/servicecidrs/{unique}")


async def test_concurrently_created_services_get_unique_cluster_ips_and_node_ports(api):
    path = f"{api.base}/services"
    created = await asyncio.gather(*(api.post(path, service(f"s{n}", type="NodePort")) for n in range(40)))
    assert len({item["spec"]["clusterIP"] for item in created}) == 40
    assert len({item["spec"]["ports"][0]["nodePort"] for item in created}) == 40
    await api.delete(path)
