"""Tests local APIServices, and the headers that an extension API server receives."""

from edgekube.api.kinds.core_v1 import PODS
from edgekube.apiserver.aggregation.autoregister import desired_api_services, plan
from edgekube.apiserver.aggregation.extension_server import headers_of
from edgekube.apiserver.base.user import User
from edgekube.apiserver.endpoints import virtual_resources
from tests.support.apiserver.extension_server import (
    API_SERVICES,
    available,
    until,
)


async def names(api):
    return {item["metadata"]["name"] for item in (await api.get(API_SERVICES))["items"]}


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
