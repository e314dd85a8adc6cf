"""Test the resource values and the cgroup v1 and v2 files of pods and QoS classes."""

import shutil

import pytest

from edgekube.agent.kubelet.pod.cgroups import CgroupResources, PodCgroups, cgroup_resources, weight
from edgekube.config.kubelet import KubeletConfig

MIB = 1 << 20


@pytest.mark.parametrize(
    ("containers", "more", "wanted"),
    [
        ([{}], {}, CgroupResources(2)),
        ([{"requests": {"cpu": "250m"}}, {"requests": {"cpu": "250m"}}], {}, CgroupResources(512)),
        (
            [{"limits": {"cpu": "1", "memory": "64Mi"}, "requests": {"cpu": "1", "memory": "64Mi"}}],
            {},
            CgroupResources(1024),
        ),
        (
            [{}, {}],
            {"resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "1500m", "memory": "64Mi"}}},
            CgroupResources(1024, 150_000, 64 * MIB),
        ),
        (
            [{}],
            {"resources": {"limits": {"cpu": "1", "memory": "64Mi"}}, "overhead": {"memory": "1Mi"}},
            CgroupResources(2, 100_000, 65 * MIB),
        ),
        ([{}], {"resources": {"limits": {"cpu": "0", "memory": "0"}}}, CgroupResources(2)),
        (
            [{"requests": {"cpu": "100m"}}],
            {"initContainers": [{"name": "i", "resources": {"requests": {"cpu": "1"}}}]},
            CgroupResources(1024),
        ),
        ([{}], {"overhead": {"cpu": "500m"}}, CgroupResources(512)),
    ],
)
def test_pod_cgroup_resources_are_computed_from_pod_spec(pod_factory, containers, more, wanted):
    named = [{"name": f"c{number}", "resources": resources} for number, resources in enumerate(containers)]
    assert cgroup_resources(pod_factory({"containers": named, **more})) == wanted


@pytest.mark.parametrize(("shares", "wanted"), [(2, 1), (1024, 39), (262_144, 10_000)])
def test_cpu_shares_convert_to_cgroup_v2_weight(shares, wanted):
    assert weight(shares) == wanted


def test_merging_cgroup_resources_takes_the_larger_value_of_each_resource():
    assert CgroupResources(2, 100, None).max_with(CgroupResources(5, 50, 7)) == CgroupResources(5, 100, None)


@pytest.fixture(params=["v1", "v2"])
def tree(request, tmp_path):
    """Return the cgroup version and a directory that imitates its mount."""
    mount = tmp_path / "cgroup"
    mount.mkdir()
    if request.param == "v2":
        (mount / "cgroup.controllers").touch()
    else:
        (mount / "cpu").mkdir()
        (mount / "memory").mkdir()
    return request.param, mount


def values(tree, path):
    version, mount = tree
    names = {
        "v1": ("cpu/{}/cpu.shares", "cpu/{}/cpu.cfs_quota_us", "memory/{}/memory.limit_in_bytes"),
        "v2": ("{}/cpu.weight", "{}/cpu.max", "{}/memory.max"),
    }[version]
    return [(mount / name.format(path)).read_text() for name in names]


def test_pod_and_qos_class_limits_are_written_to_cgroup_files(tree, tmp_path, pod_factory):
    config = KubeletConfig(node_name="pi", node_ip="10.0.0.1", data_dir=tmp_path, cgroup_mount=tree[1])
    cgroups = PodCgroups(config, cpus=4, max_pids=0)
    pod = pod_factory({"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]})
    cgroups.apply(pod, "/edgekube/burstable/poduid-web", CgroupResources(1024, 50_000, 64 * MIB))
    expected = {"v1": ["1024", "50000", str(64 * MIB)], "v2": ["39", "50000 100000", str(64 * MIB)]}[tree[0]]
    assert values(tree, "edgekube/burstable/poduid-web") == expected
    class_wide = {"v1": ["1024", "-1", "-1"], "v2": ["39", "max 100000", "max"]}[tree[0]]
    assert values(tree, "edgekube/burstable") == class_wide
    cgroups.apply(pod_factory(uid="other"), "/edgekube/besteffort/podother", CgroupResources(2))
    assert values(tree, "edgekube/besteffort")[0] == {"v1": "2", "v2": "1"}[tree[0]]
    cgroups.drop("uid-web")
    assert values(tree, "edgekube/burstable")[0] == {"v1": "2", "v2": "1"}[tree[0]]
    if tree[0] == "v2":
        assert (tree[1] / "edgekube/burstable/cgroup.subtree_control").read_text().startswith("+")


@pytest.mark.parametrize(("pod_max_pids", "expected"), [(-1, "max"), (500, "500")])
def test_pods_together_get_the_unreserved_cpu_and_process_ids(
    tree, tmp_path, pod_factory, pod_max_pids, expected
):
    version, mount = tree
    pids = mount / "pids" if version == "v1" else mount
    pids.mkdir(exist_ok=True)
    config = KubeletConfig(
        node_name="pi",
        node_ip="10.0.0.1",
        data_dir=tmp_path,
        cgroup_mount=mount,
        kube_reserved={"cpu": "1", "pid": "200"},
        system_reserved={"pid": "1000"},
        pod_max_pids=pod_max_pids,
    )
    PodCgroups(config, cpus=4, max_pids=3200).apply(pod_factory(), "/edgekube/poda", CgroupResources(2))
    assert values(tree, "edgekube")[0] == {"v1": "3072", "v2": "118"}[version]
    assert (pids / "edgekube/pids.max").read_text() == "2000"
    assert (pids / "edgekube/poda/pids.max").read_text() == expected


def test_cgroup_that_could_not_be_created_is_written_by_the_next_call(tree, tmp_path, pod_factory):
    version, mount = tree
    config = KubeletConfig(node_name="pi", node_ip="10.0.0.1", data_dir=tmp_path, cgroup_mount=mount)
    cgroups = PodCgroups(config, cpus=4, max_pids=0)
    obstacle = mount / ("cpu/edgekube" if version == "v1" else "edgekube")
    obstacle.touch()
    resources = CgroupResources(2, memory=64 * MIB)
    cgroups.apply(pod_factory(), "/edgekube/poda", resources)
    obstacle.unlink()
    cgroups.apply(pod_factory(), "/edgekube/poda", resources)
    assert values(tree, "edgekube/poda")[2] == str(64 * MIB)


def test_limit_is_written_again_after_a_failure_a_reset_or_the_removal_of_the_cgroup(
    tree, tmp_path, pod_factory
):
    version, mount = tree
    config = KubeletConfig(node_name="pi", node_ip="10.0.0.1", data_dir=tmp_path, cgroup_mount=mount)
    cgroups = PodCgroups(config, cpus=4, max_pids=0)
    limit = (
        mount
        / {"v1": "memory/edgekube/poda/memory.limit_in_bytes", "v2": "edgekube/poda/memory.max"}[version]
    )
    limit.mkdir(parents=True)
    resources = CgroupResources(2, memory=64 * MIB)
    cgroups.apply(pod_factory(), "/edgekube/poda", resources)
    limit.rmdir()
    cgroups.apply(pod_factory(), "/edgekube/poda", resources)
    assert limit.read_text() == str(64 * MIB)
    for damage in (lambda: limit.write_text("max"), lambda: shutil.rmtree(limit.parent.parent)):
        damage()
        cgroups.apply(pod_factory(), "/edgekube/poda", resources)
        assert limit.read_text() == str(64 * MIB)
