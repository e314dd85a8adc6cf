"""Tests the pure functions that evaluate resource quotas and sum the resource requests of pods."""

from decimal import Decimal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api import quantity
from edgekube.api.helpers.pod_resources import of_pod, texts_of_pod
from edgekube.api.quota import evaluation
from edgekube.api.quota.pods import uses_resources

AMOUNTS = (
    st.integers(0, 1 << 50).map(str)
    | st.integers(0, 9999).map(lambda n: f"{n}m")
    | st.integers(0, 9999).map(lambda n: f"{n}Mi")
)


@given(AMOUNTS, AMOUNTS)
def test_subtracting_a_resource_quota_quantity_undoes_adding_it(left, right):
    total = evaluation.plus(left, right)
    assert quantity.parse(total) == quantity.parse(left) + quantity.parse(right)
    assert quantity.parse(evaluation.minus(total, right)) == quantity.parse(left)


@given(st.lists(st.integers(1, 5), max_size=12), st.integers(0, 20))
def test_sequential_quota_charges_never_exceed_the_hard_limit(costs, hard):
    tree = {
        "metadata": {"name": "q"},
        "status": {"hard": {"requests.cpu": str(hard)}, "used": {"requests.cpu": "0"}},
    }
    used = 0
    for cost in costs:
        pod = {"metadata": {}, "spec": {"containers": [container("c", cpu=str(cost))]}}
        verdict = evaluation.decide([tree], evaluation.evaluator_of("pods"), pod, None)
        assert bool(verdict.refusal) == (used + cost > hard)
        for _, charge in verdict.charges:
            tree = evaluation.charged(tree, charge)
            used += cost
    assert quantity.parse(tree["status"]["used"]["requests.cpu"]) == used <= hard


def container(name, *, restart="", **requests):
    found = {"name": name, "resources": {"requests": requests}}
    return {**found, "restartPolicy": restart} if restart else found


@pytest.mark.parametrize(
    ("init", "plain", "total"),
    [
        ([], ["1", "2"], 3),
        (["5"], ["1", "2"], 5),
        ([("1",)], ["1", "2"], 4),
        ([("1",), "5"], ["1"], 6),
        (["5", ("1",)], ["1"], 5),
    ],
)
def test_pod_request_total_accounts_for_init_containers_and_sidecars(init, plain, total):
    """A tuple stands for a sidecar, which runs alongside all containers that start after it."""
    spec = {
        "initContainers": [
            container(f"i{n}", cpu=one[0], restart="Always")
            if isinstance(one, tuple)
            else container(f"i{n}", cpu=one)
            for n, one in enumerate(init)
        ],
        "containers": [container(f"c{n}", cpu=one) for n, one in enumerate(plain)],
    }
    assert of_pod(spec, "requests") == {"cpu": Decimal(total)}


def test_pod_request_total_includes_overhead_and_pod_level_resources():
    spec = {"containers": [container("c", memory="64Mi")], "overhead": {"memory": "64Mi"}}
    assert texts_of_pod(spec, "requests") == {"memory": "128Mi"}
    spec["resources"] = {"requests": {"memory": "1Gi"}}
    assert texts_of_pod(spec, "requests") == {"memory": "1088Mi"}


@pytest.mark.parametrize(
    ("phase", "deleted", "now", "expected"),
    [
        ("Running", "", 0, True),
        ("Failed", "", 0, False),
        ("Running", "1970-01-01T00:01:40Z", 100, True),
        ("Running", "1970-01-01T00:01:40Z", 131, False),
    ],
)
def test_pod_counts_against_quota_until_it_finishes_or_its_deletion_grace_period_ends(
    phase, deleted, now, expected
):
    metadata = {"deletionTimestamp": deleted, "deletionGracePeriodSeconds": 30} if deleted else {}
    assert uses_resources({"metadata": metadata, "status": {"phase": phase}}, now) is expected


def test_resource_quota_keys_map_to_the_api_resources_that_they_limit():
    names = (
        "pods",
        "requests.example.com/gpu",
        "count/jobs.batch",
        "secrets",
        "gold.storageclass.storage.k8s.io/requests.storage",
    )
    assert evaluation.resources_of(names) == {"pods", "jobs.batch", "secrets", "persistentvolumeclaims"}
