"""Tests of ResourceQuota admission through the API: charging usage, rejecting requests and refunding."""

import asyncio

import pytest

NS = "/api/v1/namespaces/default"
PODS = f"{NS}/pods"


async def create_quota(api, name="q", used=None, **hard):
    """Create a ResourceQuota with the status that the quota controller would write.

    In keyword arguments, a double underscore stands for a dot in the resource name.
    """
    hard = {key.replace("__", "."): amount for key, amount in hard.items()}
    await create_quota_from_spec(api, name, {"hard": hard}, used or dict.fromkeys(hard, "0"))


async def create_quota_from_spec(api, name, spec, used):
    created = await api.post(f"{NS}/resourcequotas", {"metadata": {"name": name}, "spec": spec})
    created["status"] = {"hard": spec["hard"], "used": used}
    await api.put(f"{NS}/resourcequotas/{name}/status", created)


async def used(api, name="q"):
    return (await api.get(f"{NS}/resourcequotas/{name}"))["status"]["used"]


def containers(**resources):
    return [{"name": "c", "image": "localhost/x:1", "resources": resources}]


async def test_resource_quota_is_never_exceeded_by_100_concurrent_creates(api, account, pod):
    await create_quota(api, pods="17")
    responses = await asyncio.gather(*(api.send("POST", PODS, pod(f"p{n}")) for n in range(100)))
    codes = [response.code for response in responses]
    assert codes.count(201) == 17
    assert codes.count(403) == 83
    assert len((await api.get(PODS))["items"]) == 17
    assert (await used(api))["pods"] == "17"


async def test_exceeded_quota_error_lists_requested_used_and_limited_amounts(api, account, pod):
    await create_quota(api, pods="2", used={"pods": "2"})
    status = await api.post(PODS, pod("p"), code=403)
    assert status["message"] == (
        'pods "p" is forbidden: exceeded quota: q, requested: pods=1, used: pods=2, limited: pods=2'
    )


async def test_pod_must_specify_the_resources_that_a_quota_limits(api, account, pod):
    await create_quota(api, limits__cpu="2", requests__memory="1Gi")
    status = await api.post(PODS, pod("p"), code=403)
    assert status["message"] == (
        'pods "p" is forbidden: failed quota: q: must specify limits.cpu for: c; requests.memory for: c'
    )


async def test_quota_tracks_cpu_and_memory_usage_in_canonical_units(api, account, pod):
    await create_quota(api, requests__cpu="1", limits__memory="2Gi")
    resources = {"requests": {"cpu": "300m"}, "limits": {"memory": "512Mi"}}
    await api.post(PODS, pod("a", containers=containers(**resources)))
    await api.post(PODS, pod("b", containers=containers(**resources)))
    assert await used(api) == {"requests.cpu": "600m", "limits.memory": "1Gi"}
    big = {"requests": {"cpu": "500m"}, "limits": {"memory": "2Gi"}}
    status = await api.post(PODS, pod("c", containers=containers(**big)), code=403)
    assert status["message"].endswith(
        "exceeded quota: q, requested: limits.memory=2Gi,requests.cpu=500m, "
        "used: limits.memory=1Gi,requests.cpu=600m, "
        "limited: limits.memory=2Gi,requests.cpu=1"
    )


async def test_failed_or_dry_run_create_does_not_consume_quota(api, account, pod):
    await create_quota(api, pods="2")
    await api.post(PODS, pod("a"))
    for _ in range(3):
        await api.post(PODS, pod("a"), code=409)
    await api.post(f"{PODS}?dryRun=All", pod("x"))
    await api.post(PODS, pod("b"))
    assert await used(api) == {"pods": "2"}
    await api.post(PODS, pod("c"), code=403)


async def test_no_quota_is_charged_when_one_of_two_quotas_is_exceeded(api, account, pod):
    await create_quota(api, "wide", pods="10")
    await create_quota(api, "narrow", pods="1")
    await api.post(PODS, pod("a"))
    status = await api.post(PODS, pod("b"), code=403)
    assert "exceeded quota: narrow" in status["message"]
    assert await used(api, "wide") == {"pods": "1"}


async def test_resource_quota_without_status_is_not_enforced(api, account, pod):
    body = {"metadata": {"name": "q"}, "spec": {"hard": {"pods": "0"}}}
    await api.post(f"{NS}/resourcequotas", body)
    await api.post(PODS, pod("a"))


@pytest.mark.parametrize(
    ("spec", "counted"),
    [
        ({"scopes": ["BestEffort"]}, True),
        ({"scopes": ["NotBestEffort"]}, False),
        ({"scopes": ["Terminating"]}, False),
        ({"scopes": ["NotTerminating"]}, True),
        (
            {
                "scopeSelector": {
                    "matchExpressions": [
                        {"scopeName": "PriorityClass", "operator": "In", "values": ["system-node-critical"]}
                    ]
                }
            },
            False,
        ),
        (
            {
                "scopeSelector": {
                    "matchExpressions": [{"scopeName": "PriorityClass", "operator": "DoesNotExist"}]
                }
            },
            True,
        ),
    ],
)
async def test_scoped_quota_counts_only_matching_pods(api, account, pod, spec, counted):
    await create_quota_from_spec(api, "q", {"hard": {"pods": "5"}, **spec}, {"pods": "0"})
    await api.post(PODS, pod("a"))
    assert await used(api) == {"pods": str(int(counted))}


async def test_quota_limits_services_node_ports_and_object_counts(api, config_map):
    await create_quota(
        api,
        services="5",
        services__nodeports="2",
        **{"count/configmaps": "1", "services__loadbalancers": "1"},
    )
    ports = [{"name": "a", "port": 1}, {"name": "b", "port": 2}]
    service = {"metadata": {"name": "s"}, "spec": {"type": "NodePort", "ports": ports}}
    await api.post(f"{NS}/services", service)
    usage = await used(api)
    assert (usage["services"], usage["services.nodeports"]) == ("1", "2")
    balanced = {"metadata": {"name": "t"}, "spec": {"type": "LoadBalancer", "ports": ports}}
    status = await api.post(f"{NS}/services", balanced, code=403)
    assert "requested: services.nodeports=2, used: services.nodeports=2" in status["message"]
    await api.post(f"{NS}/configmaps", config_map("a"))
    status = await api.post(f"{NS}/configmaps", config_map("b"), code=403)
    assert status["message"] == (
        'configmaps "b" is forbidden: exceeded quota: q, requested: count/configmaps=1, '
        "used: count/configmaps=1, limited: count/configmaps=1"
    )


async def test_service_update_is_charged_only_for_additional_quota_usage(api):
    await create_quota(api, services__nodeports="1", services="9")
    service = {"metadata": {"name": "s"}, "spec": {"type": "ClusterIP", "ports": [{"port": 1}]}}
    await api.post(f"{NS}/services", service)
    await api.patch(f"{NS}/services/s", {"spec": {"type": "NodePort"}})
    assert await used(api) == {"services.nodeports": "1", "services": "1"}
    more = {"spec": {"ports": [{"name": "a", "port": 1}, {"name": "b", "port": 2}]}}
    assert "exceeded quota" in (await api.patch(f"{NS}/services/s", more, code=403))["message"]


async def test_quota_limits_storage_requests_per_storage_class(api):
    gold = "gold.storageclass.storage.k8s.io/requests.storage"
    await create_quota(api, requests__storage="10Gi", **{gold.replace(".", "__"): "2Gi"})

    def claim(name, size, storage_class):
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}
        return {"metadata": {"name": name}, "spec": {**spec, "storageClassName": storage_class}}

    path = f"{NS}/persistentvolumeclaims"
    await api.post(path, claim("a", "4Gi", "tin"))
    await api.post(path, claim("b", "1Gi", "gold"))
    assert await used(api) == {"requests.storage": "5Gi", gold: "1Gi"}
    status = await api.post(path, claim("c", "2Gi", "gold"), code=403)
    assert f"requested: {gold}=2Gi, used: {gold}=1Gi, limited: {gold}=2Gi" in status["message"]


async def test_pod_resize_is_charged_only_for_additional_quota_usage(api, account, pod):
    await create_quota(api, requests__cpu="1")
    small = containers(requests={"cpu": "300m"})
    await api.post(PODS, pod("a", containers=small))

    def resize_patch(cpu):
        return {"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}}

    more = {"kind": "strategic-merge-patch+json"}
    await api.patch(f"{PODS}/a/resize", resize_patch("500m"), **more)
    assert await used(api) == {"requests.cpu": "500m"}
    status = await api.patch(f"{PODS}/a/resize", resize_patch("2"), code=403, **more)
    assert "exceeded quota: q, requested: requests.cpu=1500m, used: requests.cpu=500m" in status["message"]
