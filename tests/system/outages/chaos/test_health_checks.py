"""Tests that /readyz and `edgekube status` notice real faults of a running cluster."""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from edgekube.install.local.up import UpError, down, start_supervisor
from tests.support.disks import fill_disk
from tests.support.e2e.harness import running_cluster
from tests.support.waiting import eventually

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Run a cluster whose server has its own small ext4 file system."""
    folder = tmp_path_factory.mktemp("health")
    image = folder / "disk.img"
    mount = folder / "data" / "server"
    mount.mkdir(parents=True)
    subprocess.run(["mkfs.ext4", "-q", "-m", "0", image, "64M"], check=True)
    subprocess.run(["mount", "-o", "loop,errors=remount-ro", image, mount], check=True)
    try:
        with running_cluster(folder, name="health", offline=True) as running:
            eventually(lambda: "ChecksPending" not in run(running, "status"), "all checks have run")
            yield running
    finally:
        subprocess.run(["umount", "-l", mount], check=True)


def run(cluster, command):
    arguments = [command, "--data-dir", cluster.options.data_dir, "-o", "json"]
    result = subprocess.run(
        [sys.executable, "-m", "edgekube.cli.main", *arguments], capture_output=True, check=False
    )
    failures = [
        each["reason"] for each in json.loads(result.stdout)["problems"] if each["severity"] != "Warning"
    ]
    assert bool(result.returncode) == bool(failures)
    return failures


def server_problems(cluster):
    return [each["reason"] for each in cluster.api.json("GET", "/apis/edgekube.io/v1/problems")["items"]]


def write(cluster):
    """Create a ConfigMap, and return whether that succeeded."""
    with suppress(UpError):
        return cluster.api.json(
            "POST", CONFIG_MAPS, {"metadata": {"generateName": "a"}, "data": {"a": "x" * 500_000}}
        )
    return False


def assert_only_reads_work(cluster):
    eventually(lambda: "StoreNotWritable" in server_problems(cluster), "the API reports the problem")
    assert not cluster.api.ready()
    assert cluster.api.call("GET", "/livez") == b"ok"
    assert cluster.api.json("GET", CONFIG_MAPS)["items"]
    assert "cannot write to its store" in cluster.kubectl("get", "problems", "-A")
    assert "StoreNotWritable" in run(cluster, "status")


def assert_recovers(cluster):
    eventually(cluster.api.ready, "/readyz passes again")
    eventually(lambda: not run(cluster, "status"), "status passes again")


def test_healthy_cluster_has_no_problem(cluster):
    assert (run(cluster, "status"), server_problems(cluster)) == ([], [])


def test_full_disk_fails_readiness_until_space_is_free(cluster):
    ballast = cluster.paths.root / "ballast"
    subprocess.run(
        ["dd", "if=/dev/zero", f"of={ballast}", "bs=64k", "conv=fsync"], capture_output=True, check=False
    )
    eventually(lambda: not write(cluster), "a write fails")
    assert_only_reads_work(cluster)
    ballast.unlink()
    assert_recovers(cluster)


def test_server_starts_on_a_full_disk_and_reports_it(cluster):
    ballast = cluster.paths.root / "ballast"
    down(cluster.options, lambda _: None)
    fill_disk(ballast)
    start_supervisor(cluster.options)
    eventually(cluster.api.ready, "the server has started")
    eventually(lambda: not write(cluster), "a write fails")
    assert_only_reads_work(cluster)
    ballast.unlink()
    assert_recovers(cluster)


def test_frozen_broker_is_reported_and_restarted(cluster):
    broker = cluster.pid_of("mosquitto -c")
    os.kill(broker, signal.SIGSTOP)
    assert run(cluster, "status")[:2] == ["BrokerNotDelivering", "NotConnected"]
    eventually(lambda: not psutil.pid_exists(broker), "the broker is killed", 90)
    assert_recovers(cluster)


def test_firewall_that_blocks_the_cluster_dns_is_reported(cluster):
    rules = "table ip test { chain out { type filter hook output priority -300; udp dport 53 drop; }; }"
    cluster.inside("nft", rules)
    try:
        assert run(cluster, "status") == ["DnsFailing"]
    finally:
        cluster.inside("nft", "delete table ip test")
    assert_recovers(cluster)


def test_disk_that_becomes_read_only_fails_readiness_of_an_idle_cluster(cluster):
    device = subprocess.check_output(["findmnt", "-no", "SOURCE", cluster.paths.root], text=True).strip()
    Path("/sys/fs/ext4", Path(device).name, "trigger_fs_error").write_text("test")
    assert_only_reads_work(cluster)
