"""Tests on a real cluster that PodDisruptionBudgets limit evictions."""

import re

import pytest

from edgekube.api.kinds import apps_v1 as apps
from tests.support.e2e.manifests import IDLE_COMMAND, IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


def test_disruption_budget_blocks_eviction_until_it_allows_a_disruption(namespace_name, k):
    k("create", "deployment", "web", f"--image={IMAGE}", "--replicas=2", "--", *IDLE_COMMAND)
    k.wait_for_rollout(apps.DEPLOYMENTS, "web")
    k("create", "pdb", "web", "--selector=app=web", "--min-available=2")
    eventually(lambda: re.search(r"web +2 +N/A +0", k("get", "pdb")), "the budget allows no disruption")
    pod = k("get", "pods", "-l", "app=web", "-o", "name").split()[0].removeprefix("pod/")
    body = (
        f'{{"apiVersion":"policy/v1","kind":"Eviction","metadata":{{"name":"{pod}",'
        f'"namespace":"{namespace_name}"}}}}'
    )
    path = f"/api/v1/namespaces/{namespace_name}/pods/{pod}/eviction"
    out = k("create", "--raw", path, "-f", "-", stdin=body, check=False)
    assert "Cannot evict pod as it would violate the pod's disruption budget" in out
    k("patch", "pdb", "web", "-p", '{"spec":{"minAvailable":1}}')
    eventually(lambda: re.search(r"web +1 +N/A +1", k("get", "pdb")), "the budget allows one disruption")
    k("create", "--raw", path, "-f", "-", stdin=body)
    eventually(lambda: pod not in k("get", "pods", "-o", "name"), "the pod is evicted")
