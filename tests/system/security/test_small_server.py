"""Tests that a user with `edit` rights in one namespace cannot fill the memory of a server with 512 MiB."""

import base64
import re
import ssl
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from http.client import HTTPSConnection

import pytest

from edgekube.api.kinds.core_v1 import CONFIG_MAPS
from edgekube.lab.lab import PROGRAM
from tests.support.e2e.harness import running_lab
from tests.support.waiting import eventually
from tests.system.security.memory_floods import FLOODS, Attacker

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]

LATE_PROGRAM = ("sh", "-c", 'sleep 5; exec "$@"', "sh", *PROGRAM)
"""The server reads its memory limit when it starts, and the lab sets the limit just after the boot."""


@pytest.fixture(scope="module")
def small_cluster(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("small"), name="ek-small", nodes=1) as cluster:
        lab = cluster.lab
        lab.power("server1", "off")
        lab.limits("server1", "on")
        lab.programs["server1"] = LATE_PROGRAM
        lab.power("server1", "on")
        eventually(lambda: lab.ready("node1"), "the server has restarted", seconds=180)
        yield cluster


@pytest.fixture(scope="module")
def attacker(small_cluster):
    kubectl = partial(small_cluster.kubectl, "-n", "flood")
    kubectl("create", "namespace", "flood")
    kubectl("label", "namespace", "flood", "pod-security.kubernetes.io/enforce=restricted")
    kubectl("create", "serviceaccount", "user")
    kubectl("create", "rolebinding", "user", "--clusterrole=edit", "--serviceaccount=flood:user")
    view = small_cluster.json("config", "view", "--raw", "--minify")["clusters"][0]["cluster"]
    context = ssl.create_default_context(cadata=base64.b64decode(view["certificate-authority-data"]).decode())
    port = small_cluster.lab.options.port
    return Attacker(
        connect=partial(HTTPSConnection, "127.0.0.1", port, context=context, timeout=120),
        token=kubectl("create", "token", "user").strip(),
        namespace="flood",
    )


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
