"""A user of one namespace writes what the server would try on every pod, node or rule."""

import pytest

from edgekube.api import cron
from edgekube.api.validation.common.size_limits import oversized
from tests.support.apiserver.api import JOE

pytestmark = pytest.mark.attack("user", "has large fields tried on all pods, nodes or rules")

RBAC = "/apis/rbac.authorization.k8s.io/v1/namespaces"
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
SELECTOR = {"matchExpressions": [{"key": "a", "operator": "DoesNotExist"}] * 300}
APART = {"affinity": {"podAntiAffinity": {REQUIRED: [{"topologyKey": "a", "labelSelector": {}}] * 100}}}
PEERS = [{"podSelector": {"matchLabels": {"a": f"v{n}"}}} for n in range(30)]
DEVICES = {"deviceClassName": "a", "selectors": [{"cel": {"expression": "true" + " " * 9000}}] * 2}
NETWORKING = "apis/networking.k8s.io/v1"
OVERSIZED = (
    ("api/v1", "pods", APART),
    ("api/v1", "pods", {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [SELECTOR]}}}}),
    ("api/v1", "pods", {"tolerations": [{"operator": "Exists"}] * 200}),
    ("api/v1", "pods", {"containers": [{"name": "a", "image": "a", "args": ["a"] * 20_000}]}),
    ("apis/apps/v1", "daemonsets", {"template": {"spec": APART}}),
    ("apis/batch/v1", "cronjobs", {"jobTemplate": {"spec": {"template": {"spec": APART}}}}),
    ("apis/policy/v1", "poddisruptionbudgets", {"selector": SELECTOR}),
    (
        NETWORKING,
        "networkpolicies",
        {"egress": [{"to": PEERS, "ports": [{"port": f"p{n}"} for n in range(30)]}]},
    ),
    (
        NETWORKING,
        "networkpolicies",
        {"egress": [{"to": [{"ipBlock": {"cidr": "::/0", "except": ["1::1/128"] * 300}}]}]},
    ),
    (NETWORKING, "ingresses", {"tls": [{"secretName": "a"}] * 100, "rules": [{"host": "a"}] * 100}),
    (
        "apis/resource.k8s.io/v1",
        "resourceclaims",
        {"devices": {"requests": [{"name": "a", "exactly": DEVICES}]}},
    ),
)


async def test_fields_whose_cost_multiplies_are_limited(api):
    for group, plural, spec in OVERSIZED:
        told = await api.post(
            f"/{group}/namespaces/default/{plural}", {"metadata": {"name": "a"}, "spec": spec}, 422
        )
        assert [each["reason"] for each in told["details"]["causes"]] == ["FieldValueTooMany"], plural


def test_what_is_stored_may_stay_and_a_pod_may_name_a_fleet():
    assert oversized("Pod", {"spec": APART}, old={"spec": APART}) is None
    term = {"matchExpressions": [{"key": "a", "operator": "In", "values": ["pi"] * 2000}]}
    spec = {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [term]}}}}
    assert oversized("Pod", {"spec": spec}, old=None) is None


async def test_selectors_of_queries_and_schedules_are_limited(api):
    for name, term in (("labelSelector", "!a"), ("fieldSelector", "metadata.name!=a")):
        await api.get(f"/api/v1/pods?{name}={','.join(f'{term}{n}' for n in range(300))}", 400)
    with pytest.raises(cron.CronError, match="at most"):
        cron.parse("*," * 1000 + "* * * * *")


async def bind(api, kind, role, *, times=1):
    subjects = [{"kind": "User", "name": "joe"}, {"kind": "Group", "name": "system:authenticated"}] * times
    body = {"metadata": {"name": role}, "subjects": subjects, "roleRef": {"kind": kind, "name": role}}
    await api.post(f"{RBAC}/default/rolebindings", body)
    await api.get(f"{RBAC}/default/rolebindings")


async def rules_of_joe(api, namespace="default"):
    for kind in ("roles", "rolebindings"):
        await api.get(f"{RBAC}/default/{kind}")
    told = await api.post(
        "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews", {"spec": {"namespace": namespace}}, user=JOE
    )
    return len(told["status"]["resourceRules"])


async def test_rules_are_multiplied_neither_by_subjects_nor_by_the_rules_of_a_new_role(api):
    await bind(api, "ClusterRole", "admin")
    before = await rules_of_joe(api)
    elsewhere = await rules_of_joe(api, "other")
    rule = {"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}
    await api.post(f"{RBAC}/default/roles", {"metadata": {"name": "many"}, "rules": [rule] * 500}, user=JOE)
    await bind(api, "Role", "many", times=5)
    assert (await rules_of_joe(api), await rules_of_joe(api, "other")) == (before + 500, elsewhere)
    wide = {"metadata": {"name": "wide"}, "rules": [rule | {"resourceNames": [f"p{n}" for n in range(5000)]}]}
    assert "split it" in (await api.post(f"{RBAC}/default/roles", wide, 403, user=JOE))["message"]
    await api.patch(f"{RBAC}/default/roles/many", {"rules": [rule]})
    assert await rules_of_joe(api) == before + 1
    await api.delete(f"{RBAC}/default/roles/many")
    assert await rules_of_joe(api) == before
    await api.delete(f"{RBAC}/default/rolebindings/admin")
    assert await rules_of_joe(api) == elsewhere
