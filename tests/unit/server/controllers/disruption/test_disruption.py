"""Tests PodDisruptionBudget status, both as a pure plan and with the whole control plane."""

import msgspec
import pytest

from edgekube.api.kinds import policy_v1 as policy
from edgekube.api.resource import Key
from edgekube.api.types import meta_v1, policy_v1
from edgekube.lib.clock import format_time
from edgekube.server.controllers.disruption.plan import (
    DesiredHealthy,
    desired_healthy,
    plan,
    with_sync_failed,
)

NOW = 1000.0


def budget(make, status=None, **spec):
    selector = meta_v1.LabelSelector(match_labels={"app": "web"})
    return policy_v1.PodDisruptionBudget(
        metadata=make.meta("b"),
        spec=policy_v1.PodDisruptionBudgetSpec(selector=selector, **spec),
        status=status or policy_v1.PodDisruptionBudgetStatus(),
    )


@pytest.mark.parametrize(
    ("spec", "expected", "desired"),
    [
        ({"min_available": 2}, 4, 2),
        ({"min_available": "50%"}, 5, 3),
        ({"max_unavailable": 1}, 5, 4),
        ({"max_unavailable": "30%"}, 5, 3),
        ({"max_unavailable": 9}, 5, 0),
        ({}, 0, 0),
    ],
)
def test_pdb_desired_healthy_count_follows_min_available_or_max_unavailable(spec, expected, desired):
    found = desired_healthy(policy_v1.PodDisruptionBudgetSpec(**spec), pods=4, scale=5)
    assert found == DesiredHealthy(expected, desired)


def test_pdb_counts_an_evicted_pod_as_unhealthy_until_the_eviction_times_out(make):
    pods = [make.pod(f"p{n}", ready=1.0) for n in range(4)]
    disrupted = {"p0": format_time(NOW - 10), "p1": format_time(NOW - 500), "gone": format_time(NOW - 10)}
    old = policy_v1.PodDisruptionBudgetStatus(disrupted_pods=disrupted)
    found = plan(budget(make, old, min_available=2), pods, DesiredHealthy(4, 2), now=NOW)
    assert found.status.current_healthy == 3
    assert found.status.disruptions_allowed == 1
    assert found.status.disrupted_pods == {"p0": format_time(NOW - 10)}
    assert [pod.metadata.name for pod in found.not_deleted] == ["p1"]
    assert found.requeue_after == 110.0
    (condition,) = found.status.conditions
    assert (condition.type, condition.status, condition.reason) == (
        "DisruptionAllowed",
        "True",
        "SufficientPods",
    )


def test_pdb_counts_a_new_pod_as_healthy_even_if_it_has_the_name_of_an_evicted_pod(make):
    pods = [make.pod("db-0", ready=1.0, created=NOW - 5)]
    old = policy_v1.PodDisruptionBudgetStatus(disrupted_pods={"db-0": format_time(NOW - 10)})
    found = plan(budget(make, old, min_available=1), pods, DesiredHealthy(1, 1), now=NOW).status
    assert (found.current_healthy, found.disrupted_pods) == (1, {})


def test_pdb_with_too_few_healthy_pods_allows_no_disruptions_and_has_a_stable_status(make):
    pods = [make.pod("a", ready=1.0), make.pod("b")]
    first = plan(budget(make, min_available=2), pods, DesiredHealthy(2, 2), now=NOW).status
    assert (first.current_healthy, first.disruptions_allowed) == (1, 0)
    again = plan(budget(make, first, min_available=2), pods, DesiredHealthy(2, 2), now=NOW + 50).status
    assert again == first


def test_pdb_allows_no_disruptions_after_a_sync_failure(make):
    old = policy_v1.PodDisruptionBudgetStatus(disruptions_allowed=3, current_healthy=4)
    found = with_sync_failed(budget(make, old), "why", now=NOW)
    assert (found.disruptions_allowed, found.current_healthy) == (0, 4)
    assert (found.conditions[0].reason, found.conditions[0].message) == ("SyncFailed", "why")


async def test_pdb_status_counts_the_pods_of_a_deployment_and_ignores_mirror_pods(control_plane):
    await control_plane.node("n1")
    meta = meta_v1.ObjectMeta(name="b", namespace="default")
    selector = meta_v1.LabelSelector(match_labels={"app": "web"})
    spec = policy_v1.PodDisruptionBudgetSpec(selector=selector, max_unavailable=1)
    await control_plane.client.create(
        policy.POD_DISRUPTION_BUDGETS, policy_v1.PodDisruptionBudget(metadata=meta, spec=spec)
    )
    await control_plane.mirror_pod("n1", {"app": "web"})  # A mirror pod must not be counted.
    await control_plane.deploy(replicas=3)
    await control_plane.rolled_out()

    async def check():
        status = (await control_plane.client.get(policy.POD_DISRUPTION_BUDGETS, Key("default", "b"))).status
        return (status.expected_pods, status.desired_healthy, status.current_healthy) == (3, 2, 3) and status

    status = await control_plane.eventually(check)
    assert status.disruptions_allowed == 1
    before = len(await control_plane.quiet())
    reader = control_plane.informers.of(policy.POD_DISRUPTION_BUDGETS)
    for obj in reader:
        reader._notify(obj, msgspec.structs.replace(obj))
    assert len(await control_plane.quiet()) == before
