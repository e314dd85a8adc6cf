"""Tests the warnings about changes that a RolloutPolicy does not protect."""

import json

import pytest

from edgekube.api.edge.stamp import RECORD_ANNOTATION
from tests.support.tables import cases

PATH = "/apis/apps/v1/namespaces/default/daemonsets"
SHARED = {"Secret/login": "1"}
CLAIM = {
    "metadata": {"name": "data"},
    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
}
PER_SITE = {"Secret/login/site/north": "1"}


def workload(policy, contents):
    meta = {"labels": {"app": "app"}, "annotations": {"edgekube.io/contents": json.dumps(contents)}}
    template = {"metadata": meta, "spec": {"containers": [{"name": "main", "image": "app"}]}}
    return {
        "metadata": {"name": "app", "annotations": {"edgekube.io/rollout-policy": policy} if policy else {}},
        "spec": {"selector": {"matchLabels": {"app": "app"}}, "template": template},
    }


@cases(
    "contents, new, expected",
    {
        "other policy": (PER_SITE, workload("fast", PER_SITE), []),
        "no policy": (SHARED, workload("", SHARED), ["without waves"]),
        "no policy for overrides": (PER_SITE, workload("", PER_SITE), ["without waves", "shared values"]),
        "no stamp": (SHARED, workload("careful", {}), ["the newest"]),
    },
)
async def test_update_warns_about_what_it_discards(api, contents, new, expected):
    await api.post(PATH, workload("careful", contents))
    response = await api.send("PUT", f"{PATH}/app", new)
    assert response.code == 200
    warnings = [value for name, value in response.headers if name.lower() == "warning"]
    assert all(text in warning for text, warning in zip(expected, warnings, strict=True))


def warnings_of(response):
    assert response.code == 200
    return " ".join(value for name, value in response.headers if name.lower() == "warning")


@cases(
    "spec, expected",
    {
        "running": ({"replicas": 1}, ""),
        "stopped": ({"replicas": 0}, "the last revision that worked"),
        "stopped with data": ({"replicas": 0, "volumeClaimTemplates": [CLAIM]}, "without waves"),
    },
)
async def test_change_at_zero_replicas_explains_the_next_start(api, spec, expected):
    path = PATH.replace("daemonsets", "statefulsets")
    tree = workload("careful", {})
    tree["spec"] |= spec
    await api.post(path, tree)
    tree["spec"]["template"]["spec"]["containers"][0]["image"] = "app:2"
    found = warnings_of(await api.send("PUT", f"{path}/app", tree))
    assert expected in found if expected else not found


@pytest.mark.parametrize(("site", "is_warned"), [("north", True), ("south", False)])
async def test_joining_or_leaving_a_site_with_overrides_warns(api, site, is_warned):
    meta = {"name": "daemonset-app", "annotations": {RECORD_ANNOTATION: json.dumps({"seen": PER_SITE})}}
    await api.post("/apis/edgekube.io/v1/namespaces/default/stagedrollouts", {"metadata": meta})
    await api.post("/api/v1/nodes", {"metadata": {"name": "one"}})
    for zone in (site, "spare"):
        node = {"metadata": {"name": "one", "labels": {"topology.kubernetes.io/zone": zone}}}
        assert ("without waves" in warnings_of(await api.send("PUT", "/api/v1/nodes/one", node))) == is_warned
