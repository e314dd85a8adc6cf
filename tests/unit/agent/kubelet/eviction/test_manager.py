"""Test eviction, garbage collection and admission with in-memory fakes and virtual time."""

import asyncio
from collections import deque
from dataclasses import replace

import msgspec
import pytest

from edgekube.agent.kubelet.eviction import manager, rank, signals
from edgekube.api.types import core_v1, meta_v1
from edgekube.config.eviction_settings import EvictionSettings
from edgekube.host.runtime.base import ContainerPhase, ContainerRuntimeError
from tests.support.faults import fail_for_bad_object
from tests.support.kubelet.kubelet_harness import USAGE
from tests.support.kubelet.static_pods import write
from tests.support.waiting import until

pytestmark = pytest.mark.looptime

MI = 1 << 20
GI = 1 << 30
LOW_MEMORY = {"memory_available": 25 * MI}


async def run_pod(harness, pod):
    harness.put(pod)
    await wait_for_phase(harness, pod, "Running")


async def wait_for_phase(harness, pod, expected, seconds=60.0):
    uid = pod.metadata.uid
    await harness.until(
        lambda: uid in harness.reporter.statuses and harness.reporter.last(uid).phase == expected, seconds
    )


def container_of(harness, uid):
    return next(c for c in harness.machine.containers.values() if c.info.labels["edgekube.io/pod-uid"] == uid)


def conditions(harness):
    return {c.type for c in harness.reporter.nodes[-1].status.conditions if c.status == "True"}


async def three_pods(harness, pod_factory):
    pods = {
        "within": pod_factory(
            {"containers": [{"name": "main", "resources": {"requests": {"memory": "64Mi"}}}]},
            name="within",
            uid="uid-within",
        ),
        "hungry": pod_factory(name="hungry", uid="uid-hungry"),
        "small": pod_factory(name="small", uid="uid-small"),
    }
    for pod in pods.values():
        await run_pod(harness, pod)
    container_of(harness, "uid-hungry").working_set = 40 * MI
    return pods


async def test_memory_pressure_evicts_one_pod_and_node_recovers(harness, pod_factory):
    harness.start()
    pods = await three_pods(harness, pod_factory)
    harness.board.set_stats(**LOW_MEMORY)
    await harness.until(lambda: container_of(harness, "uid-hungry").info.phase is not ContainerPhase.RUNNING)
    harness.board.set_stats(memory_available=2 * GI)
    await wait_for_phase(harness, pods["hungry"], "Failed")
    status = harness.reporter.last("uid-hungry")
    assert status.reason == "Evicted"
    assert status.message == (
        "The node was low on resource: memory. Threshold quantity: 50Mi, available: 25Mi. "
        "Container main was using 40Mi, request is 0, has larger consumption of memory. "
    )
    disrupted = next(c for c in status.conditions if c.type == "DisruptionTarget")
    assert (disrupted.status, disrupted.reason, disrupted.message) == (
        "True",
        "TerminationByKubelet",
        status.message,
    )
    reasons = harness.reporter.reasons()
    assert reasons.index("EvictionThresholdMet") < reasons.index("Evicted") < reasons.index("Killing")
    assert conditions(harness) == {"Ready", "MemoryPressure"}
    await asyncio.sleep(120)
    assert [harness.reporter.last(f"uid-{name}").phase for name in ("within", "small")] == ["Running"] * 2
    await asyncio.sleep(300)
    assert conditions(harness) == {"Ready"}


async def test_sudden_memory_shortage_triggers_eviction_within_two_seconds(harness, pod_factory):
    harness.start()
    pods = await three_pods(harness, pod_factory)
    await asyncio.sleep(15)
    harness.board.set_stats(**LOW_MEMORY)
    await wait_for_phase(harness, pods["hungry"], "Failed", seconds=1.9)


@pytest.mark.parametrize(
    ("programs", "survivors"), [([120 * MI, 100 * MI], [120 * MI]), ([120 * MI, *[MI] * 9], [])]
)
async def test_newest_backups_give_way_before_memory_pressure(harness, pod_factory, programs, survivors):
    harness.start()
    await run_pod(harness, pod_factory())
    for _ in range(4):
        harness.board.expendable = list(programs)
        harness.board.set_stats(**LOW_MEMORY)
        await asyncio.sleep(15)
        assert conditions(harness) == {"Ready"}
        assert harness.board.expendable == survivors
    assert "Evicted" not in harness.reporter.reasons()


@pytest.mark.parametrize(
    ("job_mib", "available_mib", "survives"), [(40, 40, True), (40, 30, False), (5, 40, False)]
)
async def test_job_may_borrow_a_third_of_the_threshold(
    harness, pod_factory, job_mib, available_mib, survives
):
    harness.start()
    await run_pod(harness, pod_factory())
    harness.board.expendable = [job_mib * MI]
    harness.board.set_stats(memory_available=available_mib * MI)
    await asyncio.sleep(30)
    assert bool(harness.board.expendable) == survives
    assert ("MemoryPressure" in conditions(harness)) == (job_mib + available_mib < 50)


async def test_backups_that_free_no_memory_delay_an_eviction_only_briefly(harness, pod_factory, monkeypatch):
    harness.start()
    pods = await three_pods(harness, pod_factory)
    await asyncio.sleep(15)
    monkeypatch.setattr(harness.board, "kill_expendable", lambda **_: 1)
    harness.board.set_stats(**LOW_MEMORY)
    await wait_for_phase(harness, pods["hungry"], "Failed", seconds=4.9)


async def test_evicted_pod_stays_failed_after_agent_restart(harness, pod_factory):
    harness.start()
    pods = await three_pods(harness, pod_factory)
    harness.board.set_stats(**LOW_MEMORY)
    await wait_for_phase(harness, pods["hungry"], "Failed")
    harness.board.set_stats(memory_available=2 * GI)
    await harness.stop()
    harness.start()
    await asyncio.sleep(60)
    assert (harness.reporter.last("uid-hungry").phase, harness.reporter.last("uid-hungry").reason) == (
        "Failed",
        "Evicted",
    )
    assert container_of(harness, "uid-hungry").info.phase is ContainerPhase.EXITED


async def test_soft_eviction_threshold_honors_grace_periods(harness, pod_factory):
    harness.settings["eviction"] = EvictionSettings(
        hard={}, soft={"memory.available": "200Mi"}, soft_grace={"memory.available": 60}, max_pod_grace=20
    )
    harness.start()
    pod = pod_factory({"containers": [{"name": "main", "image": "fake/stubborn"}]})
    await run_pod(harness, pod)
    started_at = harness.now()
    harness.board.set_stats(**LOW_MEMORY)
    await wait_for_phase(harness, pod, "Failed", 200)
    # The check runs every 10 s. The threshold has a grace period of 60 s, and the pod ignores SIGTERM for 20
    # s.
    assert 75 <= harness.now() - started_at <= 105


async def test_critical_and_static_pods_are_never_evicted(harness, pod_factory):
    harness.start()
    pods = [
        pod_factory({"priority": 2_000_001_000}, name="system", uid="uid-system"),
    ]
    write(harness, "static.yaml")
    for pod in pods:
        await run_pod(harness, pod)
    await harness.until(lambda: len(harness.containers()) == 2)
    harness.board.set_stats(**LOW_MEMORY)
    await asyncio.sleep(300)
    assert [i.phase for i in harness.containers()] == [ContainerPhase.RUNNING] * 2
    assert "EvictionThresholdMet" in harness.reporter.reasons()


async def test_node_under_memory_pressure_rejects_only_best_effort_pods(harness, pod_factory):
    harness.start()
    harness.board.set_stats(**LOW_MEMORY)
    await harness.until(lambda: "MemoryPressure" in conditions(harness) if harness.reporter.nodes else False)
    best_effort = pod_factory(name="besteffort", uid="uid-besteffort")
    harness.put(best_effort)
    await wait_for_phase(harness, best_effort, "Failed")
    status = harness.reporter.last("uid-besteffort")
    assert (status.reason, status.message) == (
        "Evicted",
        "Pod was rejected: The node had condition: [MemoryPressure]. ",
    )
    assert harness.containers() == []
    harness.board.set_stats(memory_available=2 * GI)
    burstable = pod_factory(
        {"containers": [{"name": "main", "resources": {"requests": {"memory": "1Mi"}}}]},
        name="b",
        uid="uid-b",
    )
    await run_pod(harness, burstable)


async def test_disk_pressure_removes_unused_images_before_evicting_pods(harness, pod_factory):
    harness.start()
    pod = pod_factory()
    await run_pod(harness, pod)
    await harness.assembly._images.ensure(
        core_v1.Container(name="x", image="example.org/big:1", image_pull_policy="Always"),
        (),
        lambda *_: None,
    )
    await asyncio.sleep(400)
    full = replace(USAGE, disk_available=GI)

    def usage(**_):
        gone = all("example.org/big:1" not in image.info.names for image in harness.machine.images.values())
        return replace(full, disk_available=10 * GI) if gone else full

    harness.board.stats = usage
    await harness.until(lambda: usage().disk_available > GI, 60)
    await asyncio.sleep(60)
    assert harness.reporter.last().phase == "Running"
    assert "Evicted" not in harness.reporter.reasons()
    assert "DiskPressure" in conditions(harness)


async def test_disk_pressure_evicts_pod_with_largest_disk_usage(harness, pod_factory):
    harness.start()
    volumes = {"volumes": [{"name": "data", "emptyDir": {}}]}
    writer = pod_factory(volumes, name="writer", uid="uid-writer")
    other = pod_factory(name="other", uid="uid-other")
    for pod in (writer, other):
        await run_pod(harness, pod)
    container_of(harness, "uid-other").layer = MI
    folder = harness.folder / "pods" / "default_writer_uid-writer" / ".volumes" / "data"
    (folder / "much").write_bytes(bytes(4 * MI))
    full = replace(USAGE, disk_available=GI)
    harness.board.stats = lambda **_: full if (folder / "much").exists() else USAGE
    await wait_for_phase(harness, writer, "Failed")
    assert "low on resource: ephemeral-storage" in harness.reporter.last("uid-writer").message
    await asyncio.sleep(60)
    assert harness.reporter.last("uid-other").phase == "Running"
    assert not folder.exists()


async def test_pod_is_evicted_when_empty_dir_exceeds_size_limit(harness, pod_factory):
    harness.start()
    pod = pod_factory({"volumes": [{"name": "data", "emptyDir": {"sizeLimit": "1Mi"}}]})
    await run_pod(harness, pod)
    folder = harness.folder / "pods" / "default_web_uid-web" / ".volumes" / "data"
    await asyncio.sleep(200)
    assert harness.reporter.last().phase == "Running"
    (folder / "much").write_bytes(bytes(2 * MI))
    await wait_for_phase(harness, pod, "Failed", 120)
    assert harness.reporter.last().reason == "Evicted"
    assert harness.reporter.last().message == 'Usage of EmptyDir volume "data" exceeds the limit "1Mi". '


async def test_eviction_check_does_not_measure_container_layer_sizes_without_disk_pressure(
    harness, pod_factory
):
    harness.start()
    await run_pod(harness, pod_factory())
    await asyncio.sleep(30)
    harness.machine.failures["writable_layer_sizes"] = deque([ContainerRuntimeError("measured")])
    await asyncio.sleep(600)
    assert len(harness.machine.failures["writable_layer_sizes"]) == 1


# The following tests cover pod admission.


@pytest.mark.parametrize(
    ("spec", "reason", "message"),
    [
        (
            {"containers": [{"name": "main", "resources": {"requests": {"cpu": "4", "memory": "1Gi"}}}]},
            "OutOfcpu",
            (
                "Pod was rejected: Node didn't have enough resource: "
                "cpu, requested: 4000, used: 500, capacity: 4000"
            ),
        ),
        (
            {"containers": [{"name": "main", "resources": {"requests": {"memory": "5Gi"}}}]},
            "OutOfmemory",
            (
                f"Pod was rejected: Node didn't have enough resource: "
                f"memory, requested: {5 * GI}, used: 0, capacity: {4 * GI - 50 * MI}"
            ),
        ),
        (
            {"nodeSelector": {"disk": "ssd"}},
            "NodeAffinity",
            (
                "Pod was rejected: Predicate NodeAffinity failed: "
                "node(s) didn't match Pod's node affinity/selector"
            ),
        ),
        (
            {"containers": [{"name": "main", "ports": [{"containerPort": 1, "hostPort": 80}]}]},
            "NodePorts",
            (
                "Pod was rejected: Predicate NodePorts failed: "
                "node(s) didn't have free ports for the requested pod ports"
            ),
        ),
        (
            {"os": {"name": "windows"}},
            "PodOSNotSupported",
            "Pod was rejected: Failed to admit pod as the OS field doesn't match node OS",
        ),
    ],
)
async def test_pod_that_does_not_fit_node_is_rejected_with_reason(
    harness, pod_factory, spec, reason, message
):
    harness.start()
    first = {
        "name": "main",
        "resources": {"requests": {"cpu": "500m"}},
        "ports": [{"containerPort": 1, "hostPort": 80}],
    }
    await run_pod(harness, pod_factory({"containers": [first]}, name="first", uid="uid-first"))
    pod = pod_factory(spec)
    harness.put(pod)
    await wait_for_phase(harness, pod, "Failed")
    assert (harness.reporter.last().reason, harness.reporter.last().message) == (reason, message)
    assert len(harness.containers()) == 1
    assert reason in harness.reporter.reasons()


async def test_running_pod_skips_node_admission_after_an_agent_restart(harness, pod_factory):
    spec = {"containers": [{"name": "main", "resources": {"requests": {"cpu": "3"}}}]}
    harness.start()
    for name in ("a",):
        await run_pod(harness, pod_factory(spec, name=name, uid=f"uid-{name}"))
    await harness.stop()
    harness.settings["kube_reserved"] = {"cpu": "2"}
    harness.start()
    await asyncio.sleep(60)
    assert harness.reporter.last("uid-a").phase == "Running"
    late = pod_factory(spec, name="late", uid="uid-late")
    harness.put(late)
    await wait_for_phase(harness, late, "Failed")


async def test_node_admission_waits_for_a_late_node_label_that_the_node_selector_of_the_pod_requires(
    harness, pod_factory
):
    harness.start()
    pod = pod_factory({"nodeSelector": {"disk": "ssd"}})
    harness.put(pod)
    await asyncio.sleep(1)
    harness.cache.nodes.set(
        msgspec.convert({"metadata": {"name": "pi", "labels": {"disk": "ssd"}}}, core_v1.Node)
    )
    await wait_for_phase(harness, pod, "Running")


async def test_deleting_a_pod_frees_its_resources_so_that_the_node_admits_another_pod(harness, pod_factory):
    spec = {"containers": [{"name": "main", "resources": {"requests": {"cpu": "3"}}}]}
    harness.start()
    first, second = (pod_factory(spec, name=name, uid=f"uid-{name}") for name in ("first", "second"))
    await run_pod(harness, first)
    harness.delete(first)
    await harness.until(lambda: "uid-first" in harness.reporter.gone)
    await run_pod(harness, second)


async def test_restarted_agent_completes_interrupted_eviction(harness, pod_factory):
    harness.start()
    pod = pod_factory({"containers": [{"name": "main", "image": "fake/stubborn"}]})
    await run_pod(harness, pod)
    harness.board.set_stats(**LOW_MEMORY)
    await harness.until(lambda: harness.reporter.last().reason == "Evicted")
    assert harness.reporter.last().phase == "Running"
    await harness.stop()
    harness.board.set_stats(memory_available=2 * GI)
    harness.start()
    await wait_for_phase(harness, pod, "Failed")
    assert harness.reporter.last().message.startswith("The node was low on resource: memory. ")
    assert any(c.type == "DisruptionTarget" for c in harness.reporter.last().conditions)
    await asyncio.sleep(700)
    assert [i.phase for i in harness.containers()] == [ContainerPhase.EXITED]


async def test_eviction_shortens_grace_period_of_terminating_pod(harness, pod_factory):
    harness.start()
    pod = pod_factory({"containers": [{"name": "main", "image": "fake/stubborn"}]})
    await run_pod(harness, pod)
    harness.delete(pod, grace=3600)
    await asyncio.sleep(5)
    harness.board.set_stats(**LOW_MEMORY)
    await harness.until(lambda: "uid-web" in harness.reporter.gone, 60)
    assert harness.reporter.last().reason == "Evicted"


async def test_next_eviction_waits_until_previous_pod_has_freed_disk_space(harness, pod_factory):
    harness.start()
    volumes = {"volumes": [{"name": "data", "emptyDir": {}}]}
    for name in ("one", "two", "three"):
        await run_pod(harness, pod_factory(volumes, name=name, uid=f"uid-{name}"))
    files = [
        harness.folder / "pods" / f"default_{n}_uid-{n}" / ".volumes" / "data" / "much"
        for n in ("one", "two", "three")
    ]
    for size, path in enumerate(files, 1):
        path.write_bytes(bytes(size * MI))
    free = {3: GI // 2, 2: GI, 1: 8 * GI}
    harness.board.stats = lambda **_: replace(
        USAGE, disk_available=free.get(sum(f.exists() for f in files), 20 * GI)
    )
    await wait_for_phase(harness, pod_factory(name="two", uid="uid-two"), "Failed")
    await asyncio.sleep(120)
    assert [f.exists() for f in files] == [True, False, False]
    assert harness.reporter.last("uid-one").phase == "Running"


async def test_pid_pressure_evicts_lowest_priority_pod(harness, pod_factory):
    harness.settings["eviction"] = EvictionSettings(hard={"pid.available": "10%"})
    harness.start()
    important = pod_factory({"priority": 1000}, name="important", uid="uid-important")
    plain = pod_factory(name="plain", uid="uid-plain")
    for pod in (important, plain):
        await run_pod(harness, pod)
    free = replace(USAGE, processes=100, processes_limit=1000)
    low_stats = replace(free, processes=950)
    harness.board.stats = lambda **_: (
        low_stats if container_of(harness, "uid-plain").info.phase is ContainerPhase.RUNNING else free
    )
    await wait_for_phase(harness, plain, "Failed")
    await asyncio.sleep(60)
    assert (
        harness.reporter.last("uid-plain").message
        == "The node was low on resource: pids. Threshold quantity: 100, available: 50. "
    )
    assert harness.reporter.last("uid-important").phase == "Running"
    assert conditions(harness) == {"Ready", "PIDPressure"}


@pytest.mark.parametrize(
    ("short", "stays"), [({"disk_available": GI}, True), ({"image_disk_available": 1}, False)]
)
async def test_images_on_separate_disk_are_removed_only_when_that_disk_is_low(harness, short, stays):
    harness.board.set_stats(
        image_disk_capacity=8 * GI, image_disk_available=4 * GI, image_inodes=1000, image_inodes_free=900
    )
    harness.start()
    await asyncio.sleep(1)
    container = core_v1.Container(name="x", image="example.org/big:1", image_pull_policy="Always")
    await harness.assembly._images.ensure(container, (), lambda *_: None)
    await asyncio.sleep(200)
    harness.board.set_stats(**short)
    await asyncio.sleep(60)
    assert "DiskPressure" in conditions(harness)
    assert any("example.org/big:1" in image.info.names for image in harness.machine.images.values()) is stays


async def test_node_admission_uses_a_node_label_changed_by_an_administrator(harness, pod_factory):
    harness.settings = {"labels": {"room": "attic"}}
    harness.start()
    harness.cache.nodes.set(core_v1.Node(metadata=meta_v1.ObjectMeta(name="pi", labels={"room": "cellar"})))
    pod = pod_factory({"nodeSelector": {"room": "cellar"}})
    await run_pod(harness, pod)


@pytest.mark.attack("pod", "crashes the agent or blocks other pods with an unexpected exception")
@pytest.mark.parametrize(
    ("owner", "function"), [(rank, "request_of"), (manager, "has_storage_limits"), (signals, "volumes_of")]
)
async def test_exception_for_one_pod_does_not_prevent_the_eviction_of_another(
    harness, pod_factory, monkeypatch, owner, function
):
    harness.start()
    await run_pod(harness, pod_factory(name="bad", uid="uid-bad"))
    await run_pod(harness, other := pod_factory(name="another", uid="uid-another"))
    fail_for_bad_object(monkeypatch, owner, function)
    await asyncio.sleep(70)
    harness.board.set_stats(disk_available=MI)
    await wait_for_phase(harness, other, "Failed")
    assert harness.reporter.last("uid-another").reason == "Evicted"
    assert {each.key.name for each in harness.reporter.events if each.reason == "ProcessingFailed"} == {"bad"}


async def test_pod_survives_a_helper_whose_memory_returns_late(harness, pod_factory):
    harness.start()
    pods = await three_pods(harness, pod_factory)
    await asyncio.sleep(15)
    harness.board.expendable = [0]
    harness.board.set_stats(memory_available=45 * MI)
    await asyncio.sleep(7)
    assert not harness.board.expendable
    assert conditions(harness) == {"Ready"}
    await wait_for_phase(harness, pods["hungry"], "Failed", seconds=7)


async def test_helper_that_starts_during_memory_pressure_goes_before_the_next_pod(harness, pod_factory):
    harness.start()
    pods = await three_pods(harness, pod_factory)
    harness.board.set_stats(**LOW_MEMORY)
    await until(lambda: "Evicted" in harness.reporter.reasons(), "a pod is evicted")
    harness.board.expendable = [0]
    await until(lambda: not harness.board.expendable, "the helper is killed")
    await asyncio.sleep(0.5)
    harness.board.set_stats(memory_available=GI)
    await asyncio.sleep(60)
    assert [name for name in pods if harness.reporter.last(f"uid-{name}").phase == "Failed"] == ["hungry"]
