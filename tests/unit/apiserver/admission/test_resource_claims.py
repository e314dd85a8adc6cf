"""Tests of the permissions for requesting devices and for writing the status of a ResourceClaim."""

from edgekube.api.quota.evaluation import evaluator_of
from edgekube.apiserver.base.user import User

CLAIMS = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims"
RBAC = "/apis/rbac.authorization.k8s.io/v1"


def claim(**exactly):
    request = {"name": "r", "exactly": {"deviceClassName": "npu", **exactly}}
    return {"metadata": {"name": "c"}, "spec": {"devices": {"requests": [request]}}}


async def test_resource_claim_with_admin_access_requires_a_namespace_label(api):
    admin_claim = claim(adminAccess=True, count=3)
    template = {**admin_claim, "spec": {"spec": admin_claim["spec"]}}
    for path, body in ((CLAIMS, admin_claim), (f"{CLAIMS[:-1]}templates", template)):
        assert "label on the containing namespace" in (await api.post(path, body, 422))["message"]
    await api.patch(
        "/api/v1/namespaces/default",
        {"metadata": {"labels": {"resource.kubernetes.io/admin-access": "true"}}},
    )
    usage = evaluator_of("resourceclaims.resource.k8s.io").usage(await api.post(CLAIMS, admin_claim), 0)
    assert usage["npu.deviceclass.resource.k8s.io/devices"] == "3"
    empty = {"allocation": {"devices": {}}}
    assert (await api.patch(f"{CLAIMS}/c/status", {"status": empty}))["status"] == empty


async def test_dra_driver_may_update_claim_status_only_for_its_own_devices_on_its_own_node(api):
    group = {"apiGroups": ["resource.k8s.io"]}
    rules = [
        {**group, "resources": ["resourceclaims/status"], "verbs": ["patch"]},
        {
            **group,
            "resources": ["resourceclaims/driver"],
            "verbs": ["associated-node:patch"],
            "resourceNames": ["a.io"],
        },
    ]
    named = {"metadata": {"name": "driver"}}
    await api.post(f"{RBAC}/clusterroles", {**named, "rules": rules})
    binding = {
        "roleRef": {"kind": "ClusterRole", "name": "driver"},
        "subjects": [{"kind": "User", "name": "driver"}],
    }
    await api.post(f"{RBAC}/clusterrolebindings", named | binding)
    await api.get(f"{RBAC}/clusterrolebindings")
    local_driver, remote_driver = (
        User("driver", (), "", {"authentication.kubernetes.io/node-name": (node,)})
        for node in ("pi", "other")
    )
    own, foreign = ({"driver": name, "pool": "pi", "device": "d"} for name in ("a.io", "b.io"))
    allocation = {
        "devices": {"results": [{"request": "r", **one} for one in (own, foreign)]},
        "nodeSelector": {
            "nodeSelectorTerms": [
                {"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["pi"]}]}
            ]
        },
    }
    await api.post(CLAIMS, claim(count=2))
    await api.patch(f"{CLAIMS}/c/status", {"status": {"allocation": allocation}})
    for status, user, code in (
        ({"allocation": None}, local_driver, 422),
        ({"devices": [foreign]}, local_driver, 422),
        ({"devices": [own]}, remote_driver, 422),
        ({"devices": [own]}, local_driver, 200),
    ):
        await api.patch(f"{CLAIMS}/c/status", {"status": status}, code, user=user)
