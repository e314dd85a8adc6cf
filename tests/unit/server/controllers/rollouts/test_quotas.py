"""Tests whether a quota of 300 MiB has room for the next version of a workload."""

import msgspec

from edgekube.api.types import core_v1
from edgekube.server.controllers.rollouts.quotas import quota_refusal
from tests.support.rollout_states import pod, workload
from tests.support.tables import cases


def sized(name, mebibytes):
    resources = {"requests": {"memory": f"{mebibytes}Mi"}} if mebibytes else {}
    return pod(name, spec={"containers": [{"name": "main", "resources": resources}]})


@cases(
    "old, new, state, is_refused",
    {
        "same size in a full quota": ([150, 150], 150, {}, False),
        "only one new pod fits": ([100, 100], 151, {}, True),
        "another app uses the room": ([100, 100], 150, {"others": 1}, True),
        "surge pod ends too": ([75, 75, 150], 150, {"missing": -1}, False),
        "replicas that never had room": ([150, 150], 150, {"missing": 3}, False),
        "no request": ([150, 150], 0, {}, True),
    },
)
def test_all_replicas_must_fit_after_the_old_pods_have_ended(old, new, state, is_refused):
    limit = {"hard": {"requests.memory": "300Mi"}}
    used = {"used": {"requests.memory": f"{sum(old) + state.get('others', 0)}Mi"}}
    tree = {"metadata": {"name": "memory"}, "spec": limit, "status": limit | used}
    app = workload(
        [sized(name, size) for name, size in zip("abc", old, strict=False)], missing=state.get("missing", 0)
    )
    refusal = quota_refusal(app, sized("new", new), quotas=[msgspec.convert(tree, core_v1.ResourceQuota)])
    assert ("quota: memory" in refusal) == is_refused


def test_old_pod_outside_the_scope_of_a_quota_frees_nothing():
    full = {"pods": "1"}
    spec = {"hard": full, "scopes": ["NotBestEffort"]}
    tree = {"metadata": {"name": "reserving"}, "spec": spec, "status": {"hard": full, "used": full}}
    quotas = [msgspec.convert(tree, core_v1.ResourceQuota)]
    assert "quota: reserving" in quota_refusal(workload([sized("a", 0)]), sized("new", 1), quotas=quotas)
