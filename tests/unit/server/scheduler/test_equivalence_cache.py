"""Tests that the equivalence cache saves node evaluations and never changes a scheduling decision."""

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.types import core_v1
from edgekube.server.scheduler.equivalence_cache import EquivalenceCache
from edgekube.server.scheduler.plugins import Plugins
from edgekube.server.scheduler.schedule_pod import ScheduleResult, schedule_pod

PLUGINS = Plugins()
NODES = st.fixed_dictionaries(
    {
        "cpu": st.sampled_from(["1", "2", "4"]),
        "pods": st.sampled_from(["2", "8"]),
        "conditions": st.sampled_from([(), ("Throttled",)]),
        "unschedulable": st.sampled_from([None, None, True]),
        "labels": st.sampled_from([{"disk": "ssd"}, {"disk": "sd"}]),
        "images": st.sampled_from(
            [(), (core_v1.ContainerImage(names=("docker.io/library/web:1",), size_bytes=500 << 20),)]
        ),
        "taints": st.sampled_from(
            [
                (),
                (core_v1.Taint(key="k", effect="PreferNoSchedule"),),
                (core_v1.Taint(key="k", effect="NoSchedule"),),
            ]
        ),
    }
)
PODS = st.fixed_dictionaries(
    {
        "requests": st.sampled_from([{}, {"cpu": "300m"}, {"cpu": "1", "memory": "1Gi"}]),
        "node_selector": st.sampled_from([{}, {"disk": "ssd"}]),
        "tolerations": st.sampled_from([(), (core_v1.Toleration(key="k", operator="Exists"),)]),
        "ports": st.sampled_from([(), (core_v1.ContainerPort(container_port=80, host_port=80),)]),
        "labels": st.sampled_from([{"app": "web"}, {"app": "db"}]),
    }
)
NAMES = st.sampled_from(["n0", "n1", "n2", "n3"])
SCRIPT = st.lists(
    st.one_of(
        st.tuples(st.just("pod"), PODS),
        st.tuples(st.just("node"), st.tuples(NAMES, NODES)),
        st.tuples(st.just("gone"), NAMES),
        st.tuples(st.just("end"), st.integers(0, 30)),
    ),
    max_size=40,
)


@given(script=SCRIPT)
def test_equivalence_cache_never_changes_scheduling_decision(make_any, script):
    cache = make_any.cache(make_any.node("n0"), make_any.node("n1"))
    memory = EquivalenceCache()
    placed = []
    for number, (action, value) in enumerate(script):
        if action == "pod":
            info = make_any.info(**value)
            snapshot = cache.snapshot()
            result = schedule_pod(info, snapshot, PLUGINS, start=number, cache=memory)
            assert result == schedule_pod(info, snapshot, PLUGINS, start=number)
            if isinstance(result, ScheduleResult):
                cache.assume(info, result.node)
                placed.append(info.uid)
        elif action == "node":
            cache.set_node(make_any.node(value[0], **value[1]))
        elif action == "gone":
            cache.remove_node(value)
        elif placed:
            cache.remove_pod(placed.pop(value % len(placed)))


def test_equivalent_pods_reevaluate_only_the_node_that_changed(make):
    cache = make.cache(*(make.node(f"n{number}") for number in range(20)))
    memory = EquivalenceCache()
    for number in range(10):
        info = make.info(f"web-{number}", requests={"cpu": "100m"})
        cache.assume(info, schedule_pod(info, cache.snapshot(), PLUGINS, cache=memory).node)
    assert memory.evaluations == 20 + 9


def test_confirming_assumed_pod_does_not_invalidate_equivalence_cache(make):
    cache = make.cache(make.node("n0"))
    memory = EquivalenceCache()
    info = make.info("web", requests={"cpu": "100m"})
    cache.assume(info, "n0")
    schedule_pod(make.info(), cache.snapshot(), PLUGINS, cache=memory)
    evaluations_before = memory.evaluations
    spec = msgspec.structs.replace(info.pod.spec, node_name="n0")
    cache.set_pod(
        msgspec.structs.replace(
            info.pod, spec=spec, metadata=msgspec.structs.replace(info.pod.metadata, labels={"seen": "yes"})
        )
    )
    schedule_pod(make.info(), cache.snapshot(), PLUGINS, cache=memory)
    assert memory.evaluations == evaluations_before
    assert cache.node("n0").pods[info.uid].labels == {"seen": "yes"}
    cache.forget(info.uid)
    assert cache.node("n0").requested == {"cpu": 100}


def test_scheduler_equivalence_cache_evicts_results_for_old_pod_specs_and_removed_nodes(make):
    cache = make.cache(make.node("n0"))
    memory = EquivalenceCache()
    for number in range(200):
        cache.remove_node("n0")
        cache.set_node(make.node("n0"))
        for millis in (100, 100 + number):
            schedule_pod(make.info(requests={"cpu": f"{millis}m"}), cache.snapshot(), PLUGINS, cache=memory)
    sizes = [len(evaluator.evaluations) for evaluator in memory._evaluators.values()]
    assert len(sizes) <= 64
    assert max(sizes) <= 3


def test_pods_with_different_images_do_not_share_equivalence_cache_entry(make):
    images = (core_v1.ContainerImage(names=("docker.io/library/db:1",), size_bytes=900 << 20),)
    cache = make.cache(make.node("n0"), make.node("n1", images=images))
    memory = EquivalenceCache()
    for image in ("web:1", "db:1"):
        pod = make.pod()
        container = msgspec.structs.replace(pod.spec.containers[0], image=image)
        info = make.info(containers=(container,))
        snapshot = cache.snapshot()
        assert schedule_pod(info, snapshot, PLUGINS, cache=memory) == schedule_pod(info, snapshot, PLUGINS)
    assert schedule_pod(info, cache.snapshot(), PLUGINS, cache=memory).node == "n1"


def test_only_pods_with_memory_limit_avoid_node_without_memory_cgroup(make_any):
    cache = make_any.cache(make_any.node("n0", conditions=("MemoryCgroupMissing",)))
    memory = EquivalenceCache()

    def fits(**limits):
        resources = core_v1.ResourceRequirements(requests={"memory": "8Mi"}, limits=limits)
        pod = make_any.info(
            init_containers=(core_v1.Container(name="i", image="web:1", resources=resources),)
        )
        return isinstance(schedule_pod(pod, cache.snapshot(), PLUGINS, start=0, cache=memory), ScheduleResult)

    assert (fits(), fits(memory="8Mi")) == (True, False)
    cache.set_node(make_any.node("n0"))
    assert fits(memory="8Mi")
