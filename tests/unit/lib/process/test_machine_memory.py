"""Tests that the limit of a cgroup counts as the size of the machine's memory."""

import pytest

from edgekube.lib.process.machine_memory import machine_memory_bytes


@pytest.mark.parametrize(
    ("line", "file"), [("0::/a/b", "a/memory.max"), ("4:memory:/a/b", "memory/a/b/memory.limit_in_bytes")]
)
def test_limit_of_a_cgroup_or_its_parent_applies(tmp_path, line, file):
    physical = machine_memory_bytes(tmp_path)
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text(f"1:cpu:/\n{line}\n")
    limit = tmp_path / "sys/fs/cgroup" / file
    limit.parent.mkdir(parents=True)
    for text, expected in (("max", physical), (2**62, physical), (4096, 4096)):
        limit.write_text(f"{text}\n")
        assert machine_memory_bytes(tmp_path) == expected
