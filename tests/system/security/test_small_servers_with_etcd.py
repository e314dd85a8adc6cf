"""Tests that one full, busy namespace neither kills three servers with 512 MiB nor stops their snapshots."""

import re
import secrets
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from edgekube.api.kinds.core_v1 import CONFIG_MAPS
from edgekube.host.runtime.cgroups import Cgroups
from edgekube.server.snapshots.folder import saved_snapshots
from tests.support.e2e.harness import BIN
from tests.support.waiting import eventually
from tests.system.security.memory_floods import create_attacker, lab_with_small_servers

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]

PATCHED_OBJECTS = 8
MAX_PATCHES = 2000


@pytest.fixture(scope="module")
def small_cluster(tmp_path_factory):
    with lab_with_small_servers(tmp_path_factory.mktemp("small"), servers=3) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def attacker(small_cluster):
    """Return a user who has filled a namespace with ConfigMaps that cannot be compressed."""
    attacker = create_attacker(small_cluster)
    for number in range(100):
        body = {"metadata": {"name": f"m{number}"}, "data": {"a": secrets.token_urlsafe(750_000)}}
        status, text = attacker.call("POST", "configmaps", body)
        assert status in {201, 403}, text
        if "is full" in text:
            break
    assert "is full" in text
    return attacker


def out_of_memory_kills(lab):
    cgroups = Cgroups()
    name = "memory.oom_control" if cgroups.version == 1 else "memory.events"
    kills = Counter()
    for server in lab.servers:
        text = (cgroups.folder("memory", f"/{lab.options.name}-{server}/system") / name).read_text()
        kills[server] = int(re.search(r"^oom_kill (\d+)", text, re.MULTILINE)[1])
    return +kills


def patch_until(is_over, attacker, name):
    statuses = Counter()
    while statuses.total() < MAX_PATCHES and not is_over.is_set():
        statuses[attacker.call("PATCH", f"configmaps/{name}", {"data": {"b": str(statuses.total())}})[0]] += 1
    return statuses


def write_as_administrator(cluster):
    return cluster.api.json("POST", CONFIG_MAPS.path("default"), {"metadata": {"generateName": "proof"}})


@pytest.mark.attack("user", "exhausts the memory of a small server")
def test_exports_succeed_during_a_flood_of_patches(small_cluster, attacker, tmp_path, record_property):
    is_over = threading.Event()
    with ThreadPoolExecutor(PATCHED_OBJECTS) as pool:
        floods = [pool.submit(patch_until, is_over, attacker, f"m{each}") for each in range(PATCHED_OBJECTS)]
        try:
            for number in range(3):
                file = tmp_path / f"snapshot-{number}"
                result = small_cluster.run(
                    [str(BIN / "edgekube"), "backup", "export", str(file)], timeout=240
                )
                assert result.returncode == 0, result.stderr
                assert file.stat().st_size > 20_000_000
                write_as_administrator(small_cluster)
        finally:
            is_over.set()
    accepted = sum(flood.result()[200] for flood in floods)
    record_property("accepted patches of 1 MB", accepted)
    assert accepted > 2 * PATCHED_OBJECTS
    assert not out_of_memory_kills(small_cluster.lab)


@pytest.mark.attack("user", "exhausts the memory of a small server")
@pytest.mark.usefixtures("attacker")
def test_each_server_saves_a_snapshot_after_a_power_cut(small_cluster):
    lab = small_cluster.lab

    def newest_snapshot(server):
        return max((each.number for each in saved_snapshots(lab.paths_of(server).snapshots)), default=0)

    write_as_administrator(small_cluster)
    before = {server: newest_snapshot(server) for server in lab.servers}
    for state in ("off", "on"):
        for server in lab.servers:
            lab.power(server, state)
    eventually(
        lambda: all(newest_snapshot(server) > before[server] for server in lab.servers),
        "each server has saved a snapshot",
        seconds=300,
    )
    write_as_administrator(small_cluster)
    assert not out_of_memory_kills(lab)
