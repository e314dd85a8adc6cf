"""Tests of pod evictions and of the PodDisruptionBudgets that limit them."""

import asyncio
from datetime import UTC, datetime

import pytest

from edgekube.api.errors import Forbidden, TooManyRequests
from edgekube.apiserver.endpoints.eviction import may_evict_unhealthy, take_disruption

NS = "/api/v1/namespaces/default"
BUDGETS = "/apis/policy/v1/namespaces/default/poddisruptionbudgets"
NOW = datetime(2026, 1, 31, 12, 0, tzinfo=UTC)


def budget(name="b", *, selector=None, **spec):
    chosen = {"matchLabels": {"app": "p"}} if selector is None else selector
    return {"metadata": {"name": name}, "spec": {"minAvailable": 1, "selector": chosen, **spec}}


def budget_status(**fields):
    counts = {"currentHealthy": 2, "desiredHealthy": 1, "disruptionsAllowed": 1, "expectedPods": 2}
    return {"status": counts | {"observedGeneration": 1} | fields}


@pytest.fixture
async def cluster(api, pod, account):
    """Return the API client with the additional helpers `running` and `evict`."""

    async def running(name, *, ready=True, **labels):
        tree = pod(name, nodeName="n")
        tree["metadata"]["labels"] = labels or {"app": "p"}
        await api.post(f"{NS}/pods", tree)
        condition = {"type": "Ready", "status": "True" if ready else "False"}
        await api.patch(
            f"{NS}/pods/{name}/status", {"status": {"phase": "Running", "conditions": [condition]}}
        )

    api.running = running
    api.evict = lambda name, code=201, **more: api.post(
        f"{NS}/pods/{name}/eviction{more.pop('query', '')}", {"metadata": {"name": name}, **more}, code=code
    )
    return api


async def is_terminating(api, name):
    return "deletionTimestamp" in (await api.get(f"{NS}/pods/{name}"))["metadata"]


async def test_eviction_consumes_the_disruption_budget_and_next_eviction_is_rejected(cluster):
    for name in ("p1", "p2"):
        await cluster.running(name)
    created = await cluster.post(BUDGETS, budget())
    assert created["status"] == {
        "currentHealthy": 0,
        "desiredHealthy": 0,
        "disruptionsAllowed": 0,
        "expectedPods": 0,
    }
    refused = await cluster.evict("p1", code=429)
    assert refused["message"] == "Cannot evict pod as it would violate the pod's disruption budget."
    assert refused["details"] == {
        "causes": [
            {
                "reason": "DisruptionBudget",
                "message": "The disruption budget b is still being processed by the server.",
            }
        ],
        "retryAfterSeconds": 10,
    }
    await cluster.patch(f"{BUDGETS}/b/status", budget_status())
    await cluster.evict("p1", query="?dryRun=All")
    assert not await is_terminating(cluster, "p1")
    assert (await cluster.evict("p1"))["status"] == "Success"
    found = await cluster.get(f"{NS}/pods/p1")
    target = next(c for c in found["status"]["conditions"] if c["type"] == "DisruptionTarget")
    assert (target["status"], target["reason"]) == ("True", "EvictionByEvictionAPI")
    spent = (await cluster.get(f"{BUDGETS}/b"))["status"]
    assert (spent["disruptionsAllowed"], list(spent["disruptedPods"])) == (0, ["p1"])
    assert [(c["type"], c["status"]) for c in spent["conditions"]] == [("DisruptionAllowed", "False")]
    refused = await cluster.evict("p2", code=429)
    assert refused["details"]["causes"][0]["message"] == (
        "The disruption budget b needs 1 healthy pods and has 2 currently"
    )
    # The budget is not checked again for a pod that is already terminating.
    await cluster.evict("p1")


async def test_eviction_is_allowed_for_pending_pods_and_pods_without_a_disruption_budget(cluster, pod):
    await cluster.running("other", app="other")
    await cluster.post(BUDGETS, budget())
    await cluster.evict("other")
    assert await is_terminating(cluster, "other")
    pending = pod("p", nodeName="n")
    await cluster.post(f"{NS}/pods", pending)
    await cluster.evict("p")
    assert await is_terminating(cluster, "p")


async def test_eviction_fails_when_pod_matches_two_disruption_budgets(cluster):
    await cluster.running("p1")
    await cluster.post(BUDGETS, budget())
    await cluster.post(BUDGETS, budget("c", selector={}))
    assert "more than one PodDisruptionBudget" in (await cluster.evict("p1", code=500))["message"]


async def test_eviction_of_unready_pod_follows_unhealthy_pod_eviction_policy(cluster):
    await cluster.running("p1", ready=False)
    await cluster.post(BUDGETS, budget())
    await cluster.patch(f"{BUDGETS}/b/status", budget_status(currentHealthy=0, disruptionsAllowed=0))
    await cluster.evict("p1", code=429)
    await cluster.patch(f"{BUDGETS}/b", {"spec": {"unhealthyPodEvictionPolicy": "AlwaysAllow"}})
    await cluster.evict("p1")
    assert await is_terminating(cluster, "p1")
    assert "disruptedPods" not in (await cluster.get(f"{BUDGETS}/b"))["status"]


async def test_eviction_checks_uid_and_resource_version_preconditions(cluster):
    await cluster.running("p1")
    await cluster.evict("p1", code=409, deleteOptions={"preconditions": {"uid": "another"}})
    await cluster.evict("p1", code=409, deleteOptions={"preconditions": {"resourceVersion": "1"}})
    assert not await is_terminating(cluster, "p1")
    found = (await cluster.get(f"{NS}/pods/p1"))["metadata"]
    conditions = {"uid": found["uid"], "resourceVersion": found["resourceVersion"]}
    await cluster.evict("p1", deleteOptions={"preconditions": conditions})
    assert await is_terminating(cluster, "p1")


def test_unready_pod_may_be_evicted_when_its_disruption_budget_is_satisfied():
    pod = {"metadata": {"name": "p"}}
    assert may_evict_unhealthy({"spec": {}} | budget_status(), pod)
    assert not may_evict_unhealthy({"spec": {}} | budget_status(desiredHealthy=3), pod)
    assert not may_evict_unhealthy({"spec": {}} | budget_status(desiredHealthy=0), pod)


def test_eviction_is_rejected_when_disruption_budget_status_is_invalid_or_failed_to_sync():
    meta = {"metadata": {"name": "b", "generation": 1}}
    with pytest.raises(Forbidden, match="negative"):
        take_disruption(meta | budget_status(disruptionsAllowed=-1), "p", NOW)
    with pytest.raises(Forbidden, match="too big"):
        take_disruption(meta | budget_status(disruptedPods={str(n): "" for n in range(2001)}), "p", NOW)
    failed = {"type": "DisruptionAllowed", "reason": "SyncFailed", "message": "no scale"}
    with pytest.raises(TooManyRequests) as raised:
        take_disruption(meta | budget_status(disruptionsAllowed=0, conditions=[failed]), "p", NOW)
    assert raised.value.causes[0].message.endswith("because it failed sync: no scale")


async def test_concurrent_evictions_do_not_exceed_the_disruption_budget(cluster):
    names = [f"p{number}" for number in range(20)]
    for name in names:
        await cluster.running(name)
    await cluster.post(BUDGETS, budget())
    await cluster.patch(
        f"{BUDGETS}/b/status", budget_status(currentHealthy=20, disruptionsAllowed=19, expectedPods=20)
    )
    body = [{"metadata": {"name": name}} for name in names]
    paths = [f"{NS}/pods/{name}/eviction" for name in names]
    responses = await asyncio.gather(*(cluster.send("POST", *each) for each in zip(paths, body, strict=True)))
    assert sorted(response.code for response in responses) == [*[201] * 19, 429]
