"""Test in-place pod resize (KEP-1287), including deferred, infeasible and failed resizes."""

import asyncio
import json

import msgspec
import pytest

from edgekube.agent.kubelet.pod.allocation import Allocations
from edgekube.api.resource import key_of
from edgekube.host.runtime.base import ContainerRuntimeError
from tests.support.kubelet.resize import LARGE, SMALL, condition, main, running

pytestmark = pytest.mark.looptime


@pytest.fixture
def sized(pod_factory):
    """Return a function that builds a pod whose only container has the given resources."""

    def make(resources=SMALL, generation=1, **container):
        pod = pod_factory({"containers": [{"name": "main", "resources": resources, **container}]})
        meta = msgspec.structs.replace(pod.metadata, generation=generation)
        return msgspec.structs.replace(pod, metadata=meta)

    return make


def reported_resources(harness):
    """Return the resources in the running container's status, as plain JSON data."""
    return msgspec.to_builtins(main(harness).resources)


async def test_container_status_reports_actual_and_allocated_resources(harness, sized):
    await running(harness, sized())
    assert reported_resources(harness) == SMALL
    assert main(harness).allocated_resources == SMALL["requests"]
    assert condition(harness, "PodResizePending") is None


async def test_pod_resize_updates_limits_without_restarting_the_container(harness, sized):
    await running(harness, sized())
    (before,) = harness.containers()
    harness.put(sized(LARGE, 2))
    await harness.until(lambda: reported_resources(harness) == LARGE)
    (after,) = harness.containers()
    assert (after.id, after.started_at) == (before.id, before.started_at)
    limits = harness.machine.containers[after.id].spec.limits
    assert (limits.memory, limits.cpu_quota, limits.cpu_shares) == (256 << 20, 100_000, 204)
    status = harness.reporter.last()
    assert (main(harness).allocated_resources, main(harness).restart_count) == (LARGE["requests"], 0)
    assert status.observed_generation == 2
    assert condition(harness, "PodResizeInProgress") is None
    in_progress = [
        c
        for s in harness.reporter.statuses["uid-web"]
        for c in s.conditions
        if c.type == "PodResizeInProgress"
    ]
    assert [(c.status, c.reason, c.observed_generation) for c in in_progress] == [("True", "", 2)]
    messages = {e.reason: e.message for e in harness.reporter.events}
    text = messages["ResizeCompleted"].removeprefix("Pod resize completed: ")
    assert json.loads(text) == {"containers": [{"name": "main", "resources": LARGE}], "generation": 2}
    assert "ResizeStarted" in messages


async def test_pod_resize_restarts_a_container_only_when_its_resize_policy_requires_it(harness, sized):
    policy = [
        {"resourceName": "memory", "restartPolicy": "RestartContainer"},
        {"resourceName": "cpu", "restartPolicy": "NotRequired"},
    ]
    await running(harness, sized(resizePolicy=policy))
    more_cpu = {**SMALL, "limits": {**SMALL["limits"], "cpu": "600m"}}
    harness.put(sized(more_cpu, 2, resizePolicy=policy))
    await harness.until(lambda: main(harness).resources and reported_resources(harness) == more_cpu)
    assert main(harness).restart_count == 0
    harness.put(sized(LARGE, 3, resizePolicy=policy))
    await harness.until(
        lambda: (
            main(harness).restart_count == 1
            and main(harness).resources
            and reported_resources(harness) == LARGE
        )
    )
    assert harness.machine.containers[harness.containers()[-1].id].spec.limits.memory == 256 << 20
    assert any(e.message == "Container main resize requires restart" for e in harness.reporter.events)


@pytest.mark.parametrize(
    ("cpu", "memory", "message"),
    [
        ("5", "64Mi", "Node didn't have enough capacity: cpu, requested: 5000, capacity: 4000"),
        ("5", "5Gi", f"Node didn't have enough capacity: memory, requested: {5 << 30}, capacity: "),
    ],
)
async def test_pod_resize_beyond_node_capacity_is_infeasible(harness, sized, cpu, memory, message):
    await running(harness, sized())
    amounts = {"cpu": cpu, "memory": memory}
    harness.put(sized({"requests": amounts, "limits": amounts}, 2))
    await harness.until(lambda: condition(harness, "PodResizePending"))
    found = condition(harness, "PodResizePending")
    assert (found.status, found.reason) == ("True", "Infeasible")
    assert found.message.startswith(message)
    assert found.observed_generation == 2
    assert reported_resources(harness) == SMALL
    harness.put(sized(SMALL, 3))
    await harness.until(lambda: condition(harness, "PodResizePending") is None)


def test_deferred_pod_resizes_are_granted_in_order_of_priority_then_qos_class_then_age(tmp_path, pod_factory):
    def pod(name, cpu):
        amounts = {"cpu": cpu, "memory": "1Mi"}
        resources = {"requests": amounts} | ({"limits": amounts} if name == "guaranteed" else {})
        spec = {
            "containers": [{"name": "main", "resources": resources}],
            "priority": {"high": 1, "huge": 2}.get(name),
        }
        return pod_factory(spec, name=name, uid=name)

    allocations = Allocations(tmp_path)
    granted = []
    names = ("older", "guaranteed", "huge", "high", "younger")
    pods = {name: pod(name, "9" if name == "huge" else "2") for name in names}

    def fits(name):
        free = allocations.free_resources(name, pods.values(), {"cpu": "3", "memory": "1Gi"})
        return free.used["cpu"] + 2000 <= free.capacity["cpu"]

    pods["first"] = pod("first", "2")
    for name in names:
        allocations.load(pod(name, "100m"), ())
    assert not any(map(fits, names))
    for _ in range(4):
        del pods[granted[-1] if granted else "first"]
        granted += [name for name in names if name in pods and name != "huge" and fits(name)]
    assert granted == ["high", "guaranteed", "older", "younger"]


async def test_pod_resize_is_deferred_until_the_node_has_free_resources(harness, sized, pod_factory):
    other = {"name": "main", "resources": {"requests": {"cpu": "3"}}}
    await running(harness, sized())
    neighbor = pod_factory({"containers": [other]}, name="other", uid="uid-other")
    harness.put(neighbor)
    desired = {"requests": {"cpu": "2", "memory": "64Mi"}, "limits": {"cpu": "2", "memory": "128Mi"}}
    harness.put(sized(desired, 2))
    await harness.until(lambda: condition(harness, "PodResizePending"))
    found = condition(harness, "PodResizePending")
    text = "Node didn't have enough resource: cpu, requested: 2000, used: 3000, capacity: 4000"
    assert (found.reason, found.message) == ("Deferred", text)
    await harness.stop()
    harness.start()
    await asyncio.sleep(100)
    assert condition(harness, "PodResizePending").reason == "Deferred"
    assert main(harness).allocated_resources == SMALL["requests"], (
        "the original allocation must be restored from the container's label"
    )
    harness.cache.pods.delete(key_of(neighbor))
    await harness.until(lambda: reported_resources(harness) == desired, seconds=60)


async def test_pod_resize_does_not_lower_the_memory_limit_below_current_usage(harness, sized):
    await running(harness, sized())
    tiny = {"requests": {"cpu": "100m", "memory": "1Mi"}, "limits": {"cpu": "500m", "memory": "1Mi"}}
    harness.put(sized(tiny, 2))
    await harness.until(lambda: (c := condition(harness, "PodResizeInProgress")) and c.reason)
    found = condition(harness, "PodResizeInProgress")
    text = f"attempting to set container memory limit ({1 << 20}) below current usage ({4 << 20})"
    assert (found.reason, found.message) == ("Error", text)
    assert reported_resources(harness) == SMALL
    assert main(harness).allocated_resources == tiny["requests"]
    await asyncio.sleep(400)
    assert harness.reporter.reasons().count("ResizeError") == 1
    harness.put(sized(SMALL, 3))
    await harness.until(lambda: condition(harness, "PodResizeInProgress") is None)


async def test_pod_resize_is_retried_after_a_container_runtime_error(harness, sized):
    await running(harness, sized())
    harness.machine.fail("update", ContainerRuntimeError("device or resource busy"))
    harness.put(sized(LARGE, 2))
    await harness.until(lambda: reported_resources(harness) == LARGE, seconds=60)


async def test_applied_pod_resize_survives_a_reboot(harness, sized):
    await running(harness, sized())
    harness.put(sized(LARGE, 2))
    await harness.until(lambda: reported_resources(harness) == LARGE)
    await harness.stop()
    harness.machine.power_off()
    amounts = {"cpu": "5", "memory": "5Gi"}
    harness.put(sized({"requests": amounts, "limits": amounts}, 3))
    harness.start()
    await harness.until(lambda: main(harness).restart_count == 1 and main(harness).state.running)
    assert reported_resources(harness) == LARGE
    assert condition(harness, "PodResizePending").reason == "Infeasible"
