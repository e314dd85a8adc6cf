"""Test which cgroup settings containers get on different kernels."""

import pytest

from edgekube.host.runtime.cgroups import Cgroups
from edgekube.host.runtime.kubernetes_defaults import read_node_defaults


@pytest.mark.parametrize(
    ("controllers", "has_swap", "expected"),
    [
        (None, False, {}),
        ("cpu pids", False, {}),
        ("cpu memory", False, {"memory.oom.group": "1"}),
        ("cpu memory", True, {"memory.oom.group": "1", "memory.swap.max": "0"}),
    ],
)
def test_containers_get_only_the_cgroup_files_that_the_kernel_has(tmp_path, controllers, has_swap, expected):
    if controllers is not None:
        (tmp_path / "cgroup.controllers").write_text(controllers)
    if has_swap:
        (tmp_path / "pods").mkdir()
        (tmp_path / "pods/memory.swap.max").touch()
    assert read_node_defaults(Cgroups(tmp_path)).cgroup_files == expected
