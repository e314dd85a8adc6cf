"""Test eviction thresholds, the ranking of pods and eviction messages."""

from dataclasses import replace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.common.pod_priority import is_critical
from edgekube.agent.kubelet.eviction import plan
from edgekube.agent.kubelet.eviction.plan import EvictionState, Observation
from edgekube.agent.kubelet.eviction.rank import ContainerUsage, PodUsage, exceeded_limit, message, rank
from edgekube.agent.kubelet.eviction.signals import observations, volumes_of
from edgekube.agent.kubelet.status.allocatable import allocatable_resources
from edgekube.api.types import core_v1
from edgekube.config.eviction_settings import BadThreshold, EvictionSettings
from edgekube.lib.filesystem.disk_usage import disk_usage
from tests.support.kubelet.kubelet_harness import USAGE
from tests.support.pods import build_pod

MI = 1 << 20
GI = 1 << 30


def settings(**changes):
    return EvictionSettings(**{"hard": {"memory.available": "100Mi"}, **changes})


def memory(available):
    return {"memory.available": Observation(available, 4 * GI)}


def pod(name, *, requests=None, priority=0, limits=None, volumes=(), **meta):
    container = {"image": "x", "resources": {"requests": requests or {}, "limits": limits or {}}}
    meta = {"namespace": "default", "uid": f"uid-{name}", **meta}
    return build_pod(name, {"priority": priority, "volumes": list(volumes)}, container=container, **meta)


def pod_usage(of, *, memory=0, disk=0, inodes=0, pids=0, volumes=None):
    container = ContainerUsage(memory=memory, disk=disk, inodes=inodes, pids=pids)
    return PodUsage(of, {"main": container}, volumes or {})


@pytest.mark.parametrize(
    ("table", "words"),
    [
        ({"hard": {"cpu.available": "1"}}, "unsupported eviction signal cpu.available"),
        ({"hard": {"nodefs.available": "120%"}}, "must be >= 0% and <= 100%"),
        ({"hard": {"nodefs.available": "ten"}}, "neither a quantity nor a percentage"),
        ({"hard": {"memory.available": "-1Mi"}}, "must be positive"),
        ({"hard": {}, "soft": {"memory.available": "1Gi"}}, "grace period must be specified"),
    ],
)
def test_invalid_eviction_thresholds_are_rejected(table, words):
    with pytest.raises(BadThreshold, match=words):
        EvictionSettings(**table).thresholds()


def test_eviction_thresholds_have_kubelet_defaults_and_zero_disables_them():
    assert {t.signal for t in EvictionSettings().thresholds()} == {
        "memory.available",
        "nodefs.available",
        "nodefs.inodesFree",
        "imagefs.available",
        "imagefs.inodesFree",
    }
    assert EvictionSettings(hard={"nodefs.available": "0%", "memory.available": "0"}).thresholds() == ()


def test_imagefs_eviction_signal_equals_nodefs_unless_images_are_on_a_separate_disk():
    one = observations(USAGE, memory=4 * GI)
    assert one["imagefs.available"] == one["nodefs.available"] == Observation(16 * GI, 32 * GI)
    assert "pid.available" not in one
    two = observations(
        replace(
            USAGE, image_disk_capacity=8 * GI, image_disk_available=GI, processes=900, processes_limit=1000
        ),
        memory=4 * GI,
    )
    assert two["imagefs.available"] == Observation(GI, 8 * GI)
    assert two["pid.available"] == Observation(100, 1000)


def observe(state, config, observed, now):
    return plan.update_state(state, config.thresholds(), observed, now=now, transition=config.transition)


def test_hard_eviction_threshold_sets_memory_pressure_at_once_and_for_the_whole_transition_period():
    config = settings()
    state = observe(EvictionState(), config, memory(50 * MI), 0)
    assert [t.signal for t in state.met] == ["memory.available"]
    assert state.conditions == {"MemoryPressure"}
    state = observe(state, config, memory(GI), 10)
    assert (state.met, state.conditions) == ((), {"MemoryPressure"})
    assert observe(state, config, memory(GI), 299).conditions == {"MemoryPressure"}
    assert observe(state, config, memory(GI), 300).conditions == frozenset()


def test_soft_eviction_threshold_is_met_only_after_its_grace_period():
    config = settings(hard={}, soft={"memory.available": "500Mi"}, soft_grace={"memory.available": 90})
    state = observe(EvictionState(), config, memory(400 * MI), 0)
    assert (state.met, state.conditions) == ((), {"MemoryPressure"})
    state = observe(state, config, memory(GI), 60)
    state = observe(state, config, memory(400 * MI), 80)
    assert observe(state, config, memory(400 * MI), 160).met == ()
    assert observe(state, config, memory(400 * MI), 170).met != ()


def test_eviction_threshold_stays_met_until_the_minimum_reclaim_is_reached():
    config = settings(minimum_reclaim={"memory.available": "200Mi"})
    state = observe(EvictionState(), config, memory(50 * MI), 0)
    state = observe(state, config, memory(250 * MI), 10)
    assert state.met != ()
    assert observe(state, config, memory(301 * MI), 20).met == ()
    assert observe(EvictionState(), config, memory(250 * MI), 10).met == ()


def test_eviction_handles_the_memory_threshold_before_the_disk_thresholds():
    config = EvictionSettings()
    observed = observations(replace(USAGE, disk_available=GI, memory_available=MI), memory=4 * GI)
    state = observe(EvictionState(), config, observed, 0)
    assert [t.signal for t in state.met] == ["memory.available", "nodefs.available", "imagefs.available"]
    assert state.conditions == {"MemoryPressure", "DiskPressure"}


def test_eviction_checks_run_more_often_near_memory_threshold():
    config = settings()
    near = plan.seconds_to_next_check(
        EvictionState(), config.thresholds(), memory(150 * MI), now=0, period=10
    )
    far = plan.seconds_to_next_check(EvictionState(), config.thresholds(), memory(GI), now=0, period=10)
    assert (near, far) == (2, 10)


@given(
    st.lists(st.tuples(st.integers(0, 400), st.floats(0.5, 400)), min_size=1, max_size=12),
    st.integers(0, 100),
)
def test_pressure_condition_never_flaps_within_transition_period(steps, reclaim):
    config = settings(minimum_reclaim={"memory.available": f"{reclaim}Mi"})
    state = EvictionState()
    now = 0.0
    last_met_at = -1e9
    for available, wait in steps:
        now += wait
        state = observe(state, config, memory(available * MI), now)
        if available < 100:
            assert state.met
        if state.met:
            last_met_at = now
        assert ("MemoryPressure" in state.conditions) == (now - last_met_at < 300)
        assert set(state.met) <= set(state.met_since)


def names(usages):
    return [item.pod.metadata.name for item in usages]


def test_memory_eviction_ranks_pods_by_whether_they_exceed_requests_then_by_priority_then_by_usage():
    usages = [
        pod_usage(pod("within", requests={"memory": "200Mi"}), memory=150 * MI),
        pod_usage(pod("important", priority=1000), memory=900 * MI),
        pod_usage(pod("small"), memory=10 * MI),
        pod_usage(pod("large", requests={"memory": "100Mi"}), memory=150 * MI),
    ]
    assert names(rank(usages, "memory")) == ["large", "small", "important", "within"]


def test_disk_eviction_ranking_counts_container_and_volume_usage():
    usages = [
        pod_usage(pod("asked", requests={"ephemeral-storage": "1Gi"}), disk=900 * MI),
        pod_usage(pod("volume"), disk=10 * MI, volumes={"data": 500 * MI}),
        pod_usage(pod("layer"), disk=100 * MI),
    ]
    assert names(rank(usages, "ephemeral-storage")) == ["volume", "layer", "asked"]


def test_pid_eviction_ranks_pods_by_priority_first():
    usages = [
        pod_usage(pod("a", priority=5), pids=900),
        pod_usage(pod("b"), pids=3),
        pod_usage(pod("c"), pids=8),
    ]
    assert names(rank(usages, "pids")) == ["c", "b", "a"]


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 5), st.integers(0, 2)), max_size=8), st.randoms())
def test_eviction_ranking_is_independent_of_input_order(rows, random):
    usages = [
        pod_usage(pod(f"p{n}", requests={"memory": f"{requested}Mi"}, priority=priority), memory=used * MI)
        for n, (requested, used, priority) in enumerate(rows)
    ]
    ranked = names(rank(usages, "memory"))
    random.shuffle(usages)
    assert names(rank(usages, "memory")) == ranked
    over = [
        item.total("memory") > requested * MI
        for (requested, _, _), item in zip(
            rows, sorted(usages, key=lambda u: u.pod.metadata.name), strict=True
        )
    ]
    by_name = {f"p{n}": exceeds for n, exceeds in enumerate(over)}
    flags = [by_name[name] for name in ranked]
    assert flags == sorted(flags, reverse=True)


@pytest.mark.parametrize(
    ("made", "critical"),
    [
        (pod("plain", priority=1_999_999_999), False),
        (pod("system", priority=2_000_000_000), True),
        (pod("static", annotations={"kubernetes.io/config.source": "file"}), True),
        (pod("mirror", annotations={"kubernetes.io/config.mirror": "x"}), True),
    ],
)
def test_system_priority_static_and_mirror_pods_are_critical(made, critical):
    assert is_critical(made) is critical


def test_eviction_message_matches_kubelet():
    [threshold] = settings().thresholds()
    text = message(
        threshold,
        Observation(50 * MI, 4 * GI),
        pod_usage(pod("p", requests={"memory": "10Mi"}), memory=20 * MI),
    )
    assert text == (
        "The node was low on resource: memory. Threshold quantity: 100Mi, available: 50Mi. "
        "Container main was using 20Mi, request is 10Mi, has larger consumption of memory. "
    )


EMPTY = {"name": "data", "emptyDir": {"sizeLimit": "10Mi"}}


@pytest.mark.parametrize(
    ("found", "words"),
    [
        (pod_usage(pod("p", volumes=[EMPTY]), volumes={"data": 10 * MI}), ""),
        (
            pod_usage(pod("p", volumes=[EMPTY]), volumes={"data": 11 * MI}),
            'Usage of EmptyDir volume "data" exceeds the limit "10Mi". ',
        ),
        (
            pod_usage(pod("p", limits={"ephemeral-storage": "5Mi"}), disk=6 * MI),
            "Pod ephemeral local storage usage exceeds the total limit of containers 5Mi. ",
        ),
        (pod_usage(pod("p", limits={"ephemeral-storage": "5Mi"}), disk=5 * MI), ""),
        (pod_usage(pod("p"), disk=500 * GI), ""),
    ],
)
def test_pod_exceeding_local_storage_limit_gets_eviction_message(found, words):
    assert exceeded_limit(found) == words


def test_container_exceeding_own_storage_limit_gets_eviction_message():
    tree = {
        "metadata": {"name": "p"},
        "spec": {
            "containers": [
                {"name": n, "image": "x", "resources": {"limits": {"ephemeral-storage": "5Mi"}}}
                for n in ("a", "b")
            ]
        },
    }
    found = PodUsage(
        msgspec.convert(tree, core_v1.Pod), {"a": ContainerUsage(disk=6 * MI), "b": ContainerUsage()}
    )
    assert exceeded_limit(found) == 'Container a exceeded its local ephemeral storage limit "5Mi". '


def test_disk_usage_counts_hard_links_once_and_tolerates_missing_directory(tmp_path):
    (tmp_path / "one").write_bytes(b"x" * 100_000)
    (tmp_path / "two").hardlink_to(tmp_path / "one")
    (tmp_path / "below").mkdir()
    (tmp_path / "below" / "gone").symlink_to("nowhere")
    found = disk_usage(tmp_path)
    assert 100_000 <= found.size < 200_000
    assert found.inodes == 3
    assert disk_usage(tmp_path / "missing").size == 0


def test_pod_disk_usage_includes_hosts_file_and_termination_log(tmp_path, pod_factory):
    pod = pod_factory(
        {"volumes": [{"name": "v", "emptyDir": {}}, {"name": "m", "emptyDir": {"medium": "Memory"}}]}
    )
    folder = PodFolder(tmp_path)
    for path in (folder.etc("hosts"), folder.termination("main", 0), folder.volume("v") / "x"):
        path.parent.mkdir(parents=True)
        path.write_bytes(b"x" * 100_000)
    found = volumes_of(pod, folder)
    assert {name: space.size // 100_000 for name, space in found.items()} == {"": 2, "v": 1}


def test_allocatable_excludes_reserved_resources_and_eviction_thresholds():
    capacity = {"cpu": "4", "memory": "1048576Ki", "ephemeral-storage": "1000000Ki", "pods": "110"}
    found = allocatable_resources(
        capacity, [{"cpu": "250m", "memory": "100Mi"}, {"cpu": "250m"}], EvictionSettings().thresholds()
    )
    assert found == {"cpu": "3500m", "memory": "874Mi", "ephemeral-storage": "950000Ki", "pods": "110"}
