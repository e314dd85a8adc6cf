"""The move that readies the kernel leads to where the process is, or nowhere."""

import asyncio
import os

import pytest

from edgekube.runtime.cgroup_migrations import CgroupMigrations
from edgekube.runtime.cgroups import Cgroups


@pytest.mark.parametrize("is_member", [True, False])
@pytest.mark.parametrize(("version", "own"), [(1, "pids/one"), (2, "two")])
def test_it_moves_only_to_its_own_cgroup(tmp_path, version, own, is_member):
    (tmp_path / "membership").write_text("9:name=systemd:/other\n8:pids:/one\n0::/two\n")
    if version == 2:
        (tmp_path / "cgroup.controllers").touch()
    processes, before = tmp_path / own / "cgroup.procs", f"{os.getpid() if is_member else 1}\n"
    processes.parent.mkdir(parents=True)
    processes.write_text(before)
    migrations = CgroupMigrations(Cgroups(tmp_path), membership=tmp_path / "membership")

    async def start_a_container():
        with migrations.expected():
            pass

    asyncio.run(start_a_container())  # Which waits for its threads.
    assert set(processes.read_text().removeprefix(before)) == ({"0"} if is_member else set())
