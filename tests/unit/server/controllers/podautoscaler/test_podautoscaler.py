"""Tests the HorizontalPodAutoscaler's calculations, and its controller against the real API server."""

import json

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from edgekube.api.edge.offline_policy import NODE_OFFLINE, REPLACEABLE
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import autoscaling_v2 as autoscaling
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import apps_v1, core_v1, meta_v1
from edgekube.api.types import autoscaling_v2 as v2
from edgekube.lib.clock import format_time
from edgekube.server.controllers.podautoscaler.behavior import (
    ReplicaSample,
    limit_rate,
    scaling_rules,
    stabilize,
)
from edgekube.server.controllers.podautoscaler.plan import MetricResult, ScalingHistory, after_rescale, plan
from edgekube.server.controllers.podautoscaler.replica_calculator import (
    MetricTarget,
    MetricUnavailable,
    PodMetric,
    calculate_replicas,
)
from tests.support.pods import build_pod

NOW = 100_000.0
METRIC = v2.MetricStatus(type="Resource")


def pod(make, name, *, ready=True, phase="Running", request="1000m", started=NOW - 3600, **meta):
    condition = core_v1.PodCondition(
        type="Ready", status=str(ready), last_transition_time=format_time(started + 10)
    )
    resources = core_v1.ResourceRequirements(requests={"cpu": request} if request else {})
    status = core_v1.PodStatus(phase=phase, conditions=(condition,), start_time=format_time(started))
    created = build_pod(name, container={"name": "c", "resources": resources}, status=status)
    return replace(created, metadata=make.meta(name, **meta))


def sample(amount, ago=30.0):
    return PodMetric(NOW - ago, 15.0, {"c": amount})


# The cases are named after those in the tests of the Kubernetes replica calculator.
@pytest.mark.parametrize(
    ("current", "percent", "usage", "states", "expected"),
    [
        (3, 30, [300, 500, 700], "RRR", 5),  # Scale up.
        (3, 30, [300, 500, 700], "URR", 4),  # The unready pod is ignored: (500+700)/2.
        (3, 30, [400, 500, 700], "UUR", 3),  # Two unready pods leave too little data.
        (5, 50, [100, 300, 500, 250, 250], "RRRRR", 3),  # Scale down.
        (3, 100, [1010, 1030, 1020], "RRR", 3),  # Within the tolerance.
        (4, 100, [1000, 1900], "RRMM", 4),  # Missing metrics count as idle on scale-up.
        (4, 100, [400, 500], "RRMM", 3),  # They count as fully loaded on scale-down.
        (2, 100, [2000, 2000, 500], "RRF", 4),  # Failed pods are ignored.
        (2, 100, [2000, 2000, 500], "RRD", 4),  # Terminating pods are ignored.
        (3, 100, [2000, 2200], "RRP", 5),  # Pending pods count as idle.
    ],
)
def test_hpa_calculates_replicas_from_cpu_utilization_and_pod_states(
    make, current, percent, usage, states, expected
):
    pods = []
    samples = {}
    for number, state in enumerate(states):
        name = f"p{number}"
        phase = {"P": "Pending", "F": "Failed"}.get(state, "Running")
        young = NOW - 60 if state == "U" else NOW - 3600
        deleted = {"deletion_timestamp": format_time(NOW)} if state == "D" else {}
        pods.append(pod(make, name, ready=state != "U", phase=phase, started=young, **deleted))
        if state not in "MP":
            samples[name] = sample(usage[number])
    target = MetricTarget(utilization=percent, resource="cpu")
    assert calculate_replicas(pods, samples, target, current=current, now=NOW).replicas == expected


def test_hpa_metric_is_unavailable_without_pods_samples_or_cpu_requests(make):
    target = MetricTarget(utilization=50, resource="cpu")
    with pytest.raises(MetricUnavailable, match="no pods"):
        calculate_replicas([], {}, target, current=1, now=NOW)
    with pytest.raises(MetricUnavailable, match="did not receive metrics"):
        calculate_replicas([pod(make, "a")], {}, target, current=1, now=NOW)
    with pytest.raises(MetricUnavailable, match="missing request for cpu in container c of Pod a"):
        calculate_replicas([pod(make, "a", request="")], {"a": sample(5)}, target, current=1, now=NOW)


def test_hpa_calculates_replicas_for_an_average_value_target(make):
    pods = [pod(make, name, request="") for name in "ab"]
    found = calculate_replicas(
        pods,
        {"a": sample(300), "b": sample(500)},
        MetricTarget(average=100, resource="cpu"),
        current=2,
        now=NOW,
    )
    assert (found.replicas, found.average, found.utilization) == (8, 400, None)


@given(
    usage=st.lists(st.integers(0, 4000), min_size=1, max_size=8),
    percent=st.integers(1, 200),
    missing=st.integers(0, 4),
)
def test_pods_without_metrics_never_reverse_the_hpa_scaling_direction(make_any, usage, percent, missing):
    pods = [pod(make_any, f"p{n}") for n in range(len(usage) + missing)]
    samples = {f"p{n}": sample(amount) for n, amount in enumerate(usage)}
    found = calculate_replicas(
        pods, samples, MetricTarget(utilization=percent, resource="cpu"), current=len(pods), now=NOW
    ).replicas
    ratio = sum(usage) / (10 * percent * len(usage))
    assert found >= len(pods) if ratio > 1 else found <= len(pods)


def rules(direction, *policies, select="Max", window=0):
    created = v2.HPAScalingRules(
        policies=tuple(v2.HPAScalingPolicy(type=t, value=v, period_seconds=p) for t, v, p in policies),
        select_policy=select,
        stabilization_window_seconds=window,
    )
    return scaling_rules(v2.HorizontalPodAutoscalerBehavior(**{direction: created}))


@pytest.mark.parametrize(
    ("given_rules", "current", "desired", "changes", "expected"),
    [
        (scaling_rules(None), 2, 50, [], (6, "ScaleUpLimit")),
        (scaling_rules(None), 10, 50, [], (20, "ScaleUpLimit")),
        (scaling_rules(None), 10, 50, [ReplicaSample(NOW - 5, 5)], (10, "ScaleUpLimit")),
        (scaling_rules(None), 10, 50, [ReplicaSample(NOW - 20, 5)], (20, "ScaleUpLimit")),
        (scaling_rules(None), 10, 1, [], (1, "")),
        (scaling_rules(None), 60, 100, [], (80, "TooManyReplicas")),
        (scaling_rules(None), 10, 0, [], (1, "TooFewReplicas")),
        (rules("scale_up", ("Pods", 2, 60)), 10, 50, [], (12, "ScaleUpLimit")),
        (
            rules("scale_up", ("Pods", 2, 60), ("Percent", 50, 60), select="Min"),
            10,
            50,
            [],
            (12, "ScaleUpLimit"),
        ),
        (rules("scale_up", ("Pods", 2, 60), select="Disabled"), 10, 50, [], (10, "ScaleUpLimit")),
        (rules("scale_down", ("Percent", 10, 60)), 10, 1, [], (9, "ScaleDownLimit")),
        (rules("scale_down", ("Pods", 4, 60)), 10, 1, [ReplicaSample(NOW - 30, -3)], (9, "ScaleDownLimit")),
        (rules("scale_down", ("Pods", 4, 60), ("Percent", 10, 60)), 10, 1, [], (6, "ScaleDownLimit")),
        (rules("scale_down", ("Pods", 4, 60), select="Disabled"), 10, 1, [], (10, "ScaleDownLimit")),
    ],
)
def test_hpa_scaling_policies_limit_the_rate_of_change(given_rules, current, desired, changes, expected):
    found = limit_rate(desired, given_rules, changes, current=current, low=1, high=80, now=NOW)
    assert (found.replicas, found.reason) == expected


def test_hpa_scales_down_only_to_the_highest_recommendation_in_the_stabilization_window():
    recommendations = [ReplicaSample(NOW - 400, 9), ReplicaSample(NOW - 200, 6), ReplicaSample(NOW - 100, 3)]
    found = stabilize(2, scaling_rules(None), recommendations, current=8, now=NOW)
    assert (found.replicas, found.reason) == (6, "ScaleDownStabilized")


def autoscaler(make, *, low=1, high=10, behavior=None):
    return v2.HorizontalPodAutoscaler(
        metadata=make.meta("web"),
        spec=v2.HorizontalPodAutoscalerSpec(
            scale_target_ref=v2.CrossVersionObjectReference(
                kind="Deployment", name="web", api_version="apps/v1"
            ),
            min_replicas=low,
            max_replicas=high,
            behavior=behavior,
        ),
    )


METRIC_NAME = "cpu resource utilization (percentage of request)"
UNAVAILABLE = MetricUnavailable("no", "FailedGetResourceMetric")


@pytest.mark.parametrize(
    ("current", "recommendations", "desired", "conditions"),
    [
        (2, [4], 4, {"ScalingActive": "True", "ScalingLimited": "False"}),
        (2, [4, 3], 4, {"ScalingActive": "True"}),
        (2, [4, None], 4, {"ScalingActive": "True"}),
        (5, [2, None], 5, {"ScalingActive": "False"}),
        (5, [None], 5, {"ScalingActive": "False"}),
        (12, [3], 10, {}),
        (0, [3], 0, {"ScalingActive": "False"}),
        (9, [30], 10, {"ScalingLimited": "True"}),
    ],
)
def test_hpa_derives_desired_replicas_and_conditions_from_metric_results(
    make, current, recommendations, desired, conditions
):
    readings = [
        UNAVAILABLE if recommendation is None else MetricResult(recommendation, METRIC_NAME, METRIC)
        for recommendation in recommendations
    ]
    decided = plan(autoscaler(make), current, readings, ScalingHistory(), NOW)
    assert decided.desired == desired
    found = {c.type: c.status for c in decided.status.conditions}
    assert found.items() >= {"AbleToScale": "True", **conditions}.items()


def test_hpa_scales_up_from_zero_replicas_only_if_it_scaled_the_workload_to_zero_itself(make):
    def decide(owner, current, recommendation):
        history = ScalingHistory((ReplicaSample(NOW - 1, recommendation),))
        return plan(owner, current, [MetricResult(recommendation, METRIC_NAME, METRIC)], history, NOW)

    owner = autoscaler(make, low=0)
    assert decide(owner, 0, 2).desired == 0
    scaled_to_zero = after_rescale(decide(owner, 1, 0), 1, NOW)
    assert (
        scaled_to_zero.desired,
        decide(msgspec.structs.replace(owner, status=scaled_to_zero.status), 0, 2).desired,
    ) == (
        0,
        2,
    )


def test_hpa_warning_events_name_the_missing_metric(make):
    message = "failed to get cpu utilization: missing request for cpu in container c of Pod a"
    bad = MetricUnavailable(message, "FailedGetResourceMetric", "cpu resource metric value")
    assert plan(autoscaler(make), 2, [bad], ScalingHistory(), NOW).warnings == (
        ("FailedGetResourceMetric", message),
        (
            "FailedComputeMetricsReplicas",
            (
                "invalid metrics (1 invalid out of 1), first error is: failed to get "
                f"cpu resource metric value: {message}"
            ),
        ),
    )
    assert plan(
        autoscaler(make), 2, [MetricResult(2, METRIC_NAME, METRIC), bad], ScalingHistory(), NOW
    ).warnings == (("FailedGetResourceMetric", message),)


def test_hpa_without_history_waits_for_the_stabilization_window_before_scaling_down(make):
    owner = autoscaler(make)
    memory = ScalingHistory()
    for elapsed in range(0, 300, 15):
        decided = plan(owner, 8, [MetricResult(2, METRIC_NAME, METRIC)], memory, NOW + elapsed)
        assert decided.desired == 8
        memory = decided.history
    assert plan(owner, 8, [MetricResult(2, METRIC_NAME, METRIC)], memory, NOW + 300).desired == 2


@given(
    st.lists(st.tuples(st.integers(0, 40), st.integers(1, 60)), max_size=30),
    st.integers(1, 5),
    st.integers(5, 20),
)
def test_hpa_always_respects_replica_bounds_and_the_scale_up_rate_limit(make_any, steps, low, high):
    owner = autoscaler(make_any, low=low, high=high)
    memory = ScalingHistory()
    current = low
    now = NOW
    for recommendation, elapsed in steps:
        now += elapsed
        decided = plan(owner, current, [MetricResult(recommendation, METRIC_NAME, METRIC)], memory, now)
        assert low <= decided.desired <= high
        assert decided.desired <= max(2 * current, current + 4)
        if decided.desired != current:
            decided = after_rescale(decided, current, now)
            current = decided.desired
        memory = decided.history
        owner = msgspec.structs.replace(owner, status=decided.status)
        kinds = [c.type for c in owner.status.conditions]
        assert len(kinds) == len(set(kinds))


async def test_hpa_controller_scales_up_a_deployment_with_high_cpu_usage(control_plane, summaries):
    await control_plane.node("n1")
    resources = core_v1.ResourceRequirements(requests={"cpu": "100m"})
    labels = {"app": "hot"}
    container = core_v1.Container(name="web", image="web:1", resources=resources)
    template = core_v1.PodTemplateSpec(
        metadata=meta_v1.ObjectMeta(labels=labels), spec=core_v1.PodSpec(containers=(container,))
    )
    meta = meta_v1.ObjectMeta(name="hot", namespace="default")
    spec = apps_v1.DeploymentSpec(
        replicas=1, selector=meta_v1.LabelSelector(match_labels=labels), template=template
    )
    await control_plane.client.create(apps.DEPLOYMENTS, apps_v1.Deployment(metadata=meta, spec=spec))
    await control_plane.rolled_out("hot")
    (found,) = await control_plane.list(core.PODS, namespace="default")
    await control_plane.mirror_pod("n1", labels)  # A mirror pod must not be counted.
    # This pod has no requests and no metrics, so the autoscaler would fail if it counted the pod.
    replaced = core_v1.Pod(
        metadata=meta_v1.ObjectMeta(name="replaced", namespace="default"),
        spec=core_v1.PodSpec(node_name="offline", containers=(core_v1.Container(name="web", image="web:1"),)),
    )
    await control_plane.client.create(core.PODS, replaced)
    cut_off = [{"type": NODE_OFFLINE, "status": "True", "reason": REPLACEABLE}]
    patch = {"metadata": {"labels": labels}, "status": {"conditions": cut_off}}
    await control_plane.client.patch(core.PODS, Key("default", "replaced"), patch, subresource="status")
    started = {"startTime": "2026-01-01T00:00:00Z"}
    conditions = [{"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:10Z"}]
    patch = {"status": {**started, "conditions": conditions}}
    await control_plane.client.patch(
        core.PODS, Key("default", found.metadata.name), patch, subresource="status"
    )
    usage = {
        "cpu": {"time": format_time(NOW), "usageNanoCores": 250_000_000},
        "memory": {"workingSetBytes": 1},
    }
    measured = {
        "podRef": {"name": found.metadata.name, "namespace": "default"},
        "containers": [{"name": "web", **usage}],
    }
    summaries[found.spec.node_name] = json.dumps({"node": usage, "pods": [measured | usage]}).encode()
    metric = v2.MetricSpec(
        type="Resource",
        resource=v2.ResourceMetricSource(
            name="cpu", target=v2.MetricTarget(type="Utilization", average_utilization=100)
        ),
    )
    await control_plane.client.create(
        autoscaling.HORIZONTAL_POD_AUTOSCALERS,
        v2.HorizontalPodAutoscaler(
            metadata=meta,
            spec=v2.HorizontalPodAutoscalerSpec(
                scale_target_ref=v2.CrossVersionObjectReference(
                    kind="Deployment", name="hot", api_version="apps/v1"
                ),
                min_replicas=1,
                max_replicas=5,
                metrics=(metric,),
            ),
        ),
    )

    async def grown():
        deployment = await control_plane.client.get(apps.DEPLOYMENTS, Key("default", "hot"))
        return deployment.spec.replicas == 3

    await control_plane.eventually(grown)

    async def status_after_scaling():
        owner = (await control_plane.list(autoscaling.HORIZONTAL_POD_AUTOSCALERS, namespace="default"))[0]
        return owner.status if owner.status and owner.status.last_scale_time else None

    status = await control_plane.eventually(status_after_scaling)
    assert status.current_metrics[0].resource.current.average_utilization == 250
    assert {c.type: c.status for c in status.conditions} == {
        "AbleToScale": "True",
        "ScalingActive": "True",
        "ScalingLimited": "False",
    }
