"""Tests the removal of pod cgroups, on directories that imitate cgroups."""

from edgekube.agent.kubelet.containers.cgroup_cleanup import pod_cgroups, remove_cgroup


def test_pod_cgroups_are_removed_in_cgroup_v1_and_v2_and_in_all_qos_classes(tmp_path):
    for path in ("memory/ek/podg", "cpu/ek/burstable/podb/libpod-1", "ek/besteffort/pode", "ek/other"):
        (tmp_path / path).mkdir(parents=True)
    (tmp_path / "ek/besteffort/pode/cgroup.procs").write_text("")
    assert pod_cgroups(tmp_path, "/ek") == {
        "/ek/podg": "g",
        "/ek/burstable/podb": "b",
        "/ek/besteffort/pode": "e",
    }
    for path in pod_cgroups(tmp_path, "/ek"):
        assert remove_cgroup(tmp_path, path)
    assert pod_cgroups(tmp_path, "/ek") == {}
    assert (tmp_path / "ek/other").is_dir()


def test_pod_cgroup_cleanup_is_disabled_when_the_cgroup_root_is_an_empty_string(tmp_path):
    (tmp_path / "podx").mkdir()
    assert pod_cgroups(tmp_path, "") == {}
    assert remove_cgroup(tmp_path, "")
    assert (tmp_path / "podx").is_dir()
