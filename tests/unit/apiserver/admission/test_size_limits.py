"""Tests of the size limits on fields that the server evaluates against every pod, node or RBAC rule.

Without these limits, a user with access to one namespace could overload the server.
"""

import pytest

from edgekube.api import cron
from edgekube.api.validation.common.size_limits import oversized
from tests.support.apiserver.api import JOE

pytestmark = pytest.mark.attack("user", "overloads the server with large selectors or affinity rules")

RBAC = "/apis/rbac.authorization.k8s.io/v1/namespaces"
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
SELECTOR = {"matchExpressions": [{"key": "a", "operator": "DoesNotExist"}] * 300}
LARGE_ANTI_AFFINITY = {
    "affinity": {"podAntiAffinity": {REQUIRED: [{"topologyKey": "a", "labelSelector": {}}] * 100}}
}
PEERS = [{"podSelector": {"matchLabels": {"a": f"v{n}"}}} for n in range(30)]
DEVICES = {"deviceClassName": "a", "selectors": [{"cel": {"expression": "true" + " " * 9000}}] * 2}
NETWORKING = "apis/networking.k8s.io/v1"
OVERSIZED = (
    ("api/v1", "pods", LARGE_ANTI_AFFINITY),
    ("api/v1", "pods", {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [SELECTOR]}}}}),
    ("api/v1", "pods", {"tolerations": [{"operator": "Exists"}] * 200}),
    ("api/v1", "pods", {"containers": [{"name": "a", "image": "a", "args": ["a"] * 20_000}]}),
    ("apis/apps/v1", "daemonsets", {"template": {"spec": LARGE_ANTI_AFFINITY}}),
    ("apis/batch/v1", "cronjobs", {"jobTemplate": {"spec": {"template": {"spec": LARGE_ANTI_AFFINITY}}}}),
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


async def test_admission_rejects_objects_with_oversized_lists_such_as_affinity_terms_or_tolerations(api):
    for group, plural, spec in OVERSIZED:
        response = await api.post(
            f"/{group}/namespaces/default/{plural}", {"metadata": {"name": "a"}, "spec": spec}, 422
        )
        assert [cause["reason"] for cause in response["details"]["causes"]] == ["FieldValueTooMany"], plural


def test_pod_size_limits_allow_2000_affinity_values_and_ignore_oversized_fields_that_did_not_change():
    assert oversized("Pod", {"spec": LARGE_ANTI_AFFINITY}, old={"spec": LARGE_ANTI_AFFINITY}) is None
    term = {"matchExpressions": [{"key": "a", "operator": "In", "values": ["pi"] * 2000}]}
    spec = {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [term]}}}}
    assert oversized("Pod", {"spec": spec}, old=None) is None


async def test_oversized_label_selector_or_field_selector_or_cron_schedule_is_rejected(api):
    for name, term in (("labelSelector", "!a"), ("fieldSelector", "metadata.name!=a")):
        await api.get(f"/api/v1/pods?{name}={','.join(f'{term}{n}' for n in range(300))}", 400)
    with pytest.raises(cron.CronError, match="at most"):
        cron.parse("*," * 1000 + "* * * * *")


async def bind(api, kind, role, *, times=1):
    subjects = [{"kind": "User", "name": "joe"}, {"kind": "Group", "name": "system:authenticated"}] * times
    body = {"metadata": {"name": role}, "subjects": subjects, "roleRef": {"kind": kind, "name": role}}
    await api.post(f"{RBAC}/default/rolebindings", body)
    await api.get(f"{RBAC}/default/rolebindings")


async def count_joe_rules(api, namespace="default"):
    """Return the number of resource rules that apply to the user joe in the namespace."""
    for kind in ("roles", "rolebindings"):
        await api.get(f"{RBAC}/default/{kind}")
    response = await api.post(
        "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews", {"spec": {"namespace": namespace}}, user=JOE
    )
    return len(response["status"]["resourceRules"])


async def test_repeated_role_bindings_add_no_rbac_rules_for_a_user_and_huge_roles_are_rejected(api):
    await bind(api, "ClusterRole", "admin")
    before = await count_joe_rules(api)
    elsewhere = await count_joe_rules(api, "other")
    rule = {"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}
    await api.post(f"{RBAC}/default/roles", {"metadata": {"name": "many"}, "rules": [rule] * 500}, user=JOE)
    await bind(api, "Role", "many", times=5)
    assert (await count_joe_rules(api), await count_joe_rules(api, "other")) == (before + 500, elsewhere)
    wide = {"metadata": {"name": "wide"}, "rules": [rule | {"resourceNames": [f"p{n}" for n in range(5000)]}]}
    assert "Split the role" in (await api.post(f"{RBAC}/default/roles", wide, 403, user=JOE))["message"]
    await api.patch(f"{RBAC}/default/roles/many", {"rules": [rule]})
    assert await count_joe_rules(api) == before + 1
    await api.delete(f"{RBAC}/default/roles/many")
    assert await count_joe_rules(api) == before
    await api.delete(f"{RBAC}/default/rolebindings/admin")
    assert await count_joe_rules(api) == elsewhere
