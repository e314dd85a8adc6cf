"""Tests that a user with `edit` rights in one namespace cannot fill the memory of a server with 512 MiB."""

import re
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from edgekube.api.kinds.core_v1 import CONFIG_MAPS
from tests.system.security.memory_floods import FLOODS, create_attacker, lab_with_small_servers

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def small_cluster(tmp_path_factory):
    with lab_with_small_servers(tmp_path_factory.mktemp("small"), servers=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def attacker(small_cluster):
    return create_attacker(small_cluster)


def server_pid(cluster):
    lines = cluster.lab.run("server1", ["ps", "-eo", "pid,args", "--sort=-rss"]).stdout.splitlines()
    return next(line.split()[0] for line in lines if "edgekube.cli.main server" in line)


@pytest.mark.attack("user", "exhausts the memory of a small server")
@pytest.mark.parametrize("flood", FLOODS)
def test_server_answers_its_administrator_during_a_flood(small_cluster, attacker, flood, record_property):
    pid = server_pid(small_cluster)
    api = small_cluster.api
    with ThreadPoolExecutor(1) as pool:
        flooding = pool.submit(flood, attacker)
        is_over = False
        while not is_over:
            is_over = bool(wait([flooding], timeout=1).done)
            created = api.json("POST", CONFIG_MAPS.path("default"), {"metadata": {"generateName": "proof"}})
            assert created["metadata"] in [each["metadata"] for each in small_cluster.items(CONFIG_MAPS)]
        flooding.result()
    assert server_pid(small_cluster) == pid, "the server has restarted"
    status = small_cluster.lab.run("server1", ["cat", f"/proc/{pid}/status"]).stdout
    peak_mib = int(re.search(r"VmHWM:\s*(\d+)", status)[1]) >> 10
    record_property("peak memory so far", f"{peak_mib} MiB")
    assert peak_mib < 450
    assert small_cluster.lab.ready("node1")
