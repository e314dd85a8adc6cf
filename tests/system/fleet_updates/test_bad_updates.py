"""Tests with real containers on three nodes behind NAT that bad updates stay in their wave and are undone.

A client sends five requests per second to each node. Run pytest with `-s` to see the downtime.
"""

import itertools
import json
import time

import pytest

from tests.support.e2e.harness import running_lab
from tests.support.registry import REGISTRY, REGISTRY_MACHINE, REGISTRY_PORT, Registry
from tests.system.fleet_updates.shops import NODES, Shops
from tests.system.outages.power_cuts.images import Image, push_image

pytestmark = pytest.mark.timeout(900)
PORTS = itertools.count(8101)
LARGE_BYTES = 6_000_000
"""A size above the limit for pulls during metered hours."""
MAX_UNDO_SECONDS = 60


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("shops")


@pytest.fixture(scope="module")
def cluster(folder):
    flags = (f"--private-registry={folder / 'registries.yaml'}",)
    with running_lab(folder / "lab", name="shops", nodes=3, sites=1, agent_flags=flags) as running:
        yield running


@pytest.fixture
def shops(cluster, tmp_path):
    cluster.lab.wait_ready(NODES)
    with Shops(cluster, tmp_path, next(PORTS)).measuring() as measured:
        yield measured
    cluster.lab.link("server1", "up")
    cluster.kubectl("annotate", "nodes", "--all", "edgekube.io/metered-hours-", "edgekube.io/data-budget-")
    cluster.kubectl("delete", "daemonsets,deployments,statefulsets", "--all")


def test_crash_after_the_trial_is_undone_within_a_minute(shops):
    shops.install(shops.push("v1"))
    shops.roll_out(shops.push("v2"))
    shops.wait_for_soak("node1")
    shops.crash("v2")
    shops.wait_for_phase("RolledBack")
    shops.wait_for_versions("v1", "v1", "v1")
    assert shops.downtime("node1") < MAX_UNDO_SECONDS
    assert shops.responses("node2") == shops.responses("node3") == ["v1"]


def test_canary_that_dies_after_its_soak_stops_the_later_waves(shops):
    shops.install(shops.push("v1"), soak_seconds=20)
    # Only the canary watches for this fault.
    is_canary = f'case "$(ip address)" in *" {shops.lab.address("node1")}/"*) true;; *) false;; esac'
    prelude = f"{is_canary} && (until [ -e /faults/canary ]; do sleep 0.5; done; kill 1) &"
    shops.roll_out(shops.push("v2", prelude=prelude))
    shops.wait_for_soak("node2")
    shops.crash("canary")
    shops.wait_for_phase("RolledBack")
    shops.wait_for_versions("v1", "v1", "v1")
    assert shops.responses("node3") == ["v1"]


def test_bad_config_map_is_undone_and_does_not_reach_a_node_that_reboots(shops):
    shops.configure("edited", "-good")
    shops.install(shops.push("v1"), config="edited")
    shops.configure("edited", "bad")
    shops.wait_for_phase("RolledBack")
    shops.reboot("node3")
    shops.wait_for_versions("v1-good", "v1-good", "v1-good")
    assert shops.responses("node2") == ["v1-good"]


def test_node_that_reboots_before_its_wave_keeps_a_config_map_that_was_renamed(shops):
    image = shops.push("v1")
    shops.configure("first", "-first")
    shops.install(image, config="first")
    shops.configure("second", "-second")
    shops.roll_out(image, config="second")
    shops.cluster.kubectl("delete", "configmap", "first")
    shops.wait_for_soak("node1")
    shops.reboot("node3")
    assert shops.served() == ("v1-second", "v1-first", "v1-first")
    shops.set_policy(soakSeconds=1)
    shops.wait_for_versions("v1-second", "v1-second", "v1-second")


def test_bad_push_of_the_same_tag_reaches_only_the_canary(shops):
    shops.install(shops.push("v1", tag="latest"))
    shops.push("v2", tag="latest")
    shops.wait_for_soak("node1")
    shops.crash("v2")
    shops.wait_for_phase("RolledBack")
    shops.cluster.kubectl("delete", "pods", "--field-selector=spec.nodeName=node2")
    shops.reboot("node3")
    shops.wait_for_versions("v1", "v1", "v1")
    assert shops.responses("node2") == shops.responses("node3") == ["v1", "", "v1"]


def test_rollback_does_not_wait_for_the_end_of_metered_hours(shops):
    shops.install(shops.push("v1", tag="latest", ballast_bytes=LARGE_BYTES))
    shops.push("v2", tag="latest", ballast_bytes=LARGE_BYTES)
    shops.wait_for_soak("node1")
    hours = "-".join(time.strftime("%H:%M", time.localtime(time.time() + each)) for each in (-3600, 3600))
    # The budget adds a condition, which shows that the agent has read both annotations.
    annotations = (f"edgekube.io/metered-hours={hours}", "edgekube.io/data-budget=100G")
    shops.cluster.kubectl("annotate", "node", "node1", *annotations)
    shops.cluster.kubectl("wait", "node/node1", "--for=condition=OverBudget=False", "--timeout=50s")
    shops.crash("v2")
    shops.wait_for_phase("RolledBack")
    shops.wait_for_versions("v1", "v1", "v1")


def test_update_without_a_policy_succeeds_although_its_pull_needs_the_old_pod(shops, folder):
    """The app is a proxy in front of the registry. It stands in for the DNS server of a home."""

    def deploy(version):
        spec = shops.workload_spec(
            f"{REGISTRY}/{version}:1", nodeSelector={"kubernetes.io/hostname": "node1"}
        )
        shops.apply("apps/v1", "Deployment", spec=spec | {"strategy": {"type": "Recreate"}})
        shops.wait_for_versions(version, "", "")

    proxy = f"nc -ll -p {REGISTRY_PORT} -e nc {shops.lab.address(REGISTRY_MACHINE)} {REGISTRY_PORT} &"
    with Registry(shops.lab).running(folder) as registry:
        for version in ("first", "second"):
            name = f"{REGISTRY}/{version}:1"
            push_image(registry, Image(name, shops.build(name, version, prelude=proxy), ""))
        deploy("first")
        mirrors = {REGISTRY: {"endpoint": [f"http://127.0.0.1:{REGISTRY_PORT}"]}}
        (folder / "registries.yaml").write_text(json.dumps({"mirrors": mirrors}))
        deploy("second")


def test_outage_of_the_servers_link_completes_no_wave(shops):
    shops.install(shops.push("v1"), soak_seconds=15)
    shops.roll_out(shops.push("v2"))
    shops.wait_for_soak("node2")
    shops.lab.link("server1", "down")
    shops.wait(lambda: {node["state"] for node in shops.status()["nodes"]} == {"Offline"}, "all are offline")
    shops.crash("v2")
    assert shops.status()["phase"] != "Complete"
    shops.lab.link("server1", "up")
    shops.wait_for_phase("RolledBack")
    shops.wait_for_versions("v1", "v1", "v1")
    assert shops.responses("node3") == ["v1"]


def test_node_leaves_a_version_that_disconnects_it(shops):
    shops.install(shops.push("v1"), soak_seconds=5)
    route = f"blackhole {shops.lab.address('server1')}/32"
    shops.roll_out(shops.push("v2", prelude=f"trap 'ip route del {route}' EXIT; ip route add {route}"))
    shops.wait_for_versions("v2", "v1", "v1")
    shops.wait_for_phase("RolledBack", 400)
    shops.wait_for_versions("v1", "v1", "v1")
    assert shops.responses("node2") == shops.responses("node3") == ["v1"]


@pytest.mark.parametrize("kind", ["Deployment", "StatefulSet"])
def test_volume_that_moves_during_the_soak_keeps_the_new_version(shops, kind):
    def deploy(version):
        spec = shops.workload_spec(shops.push(version))
        pod = spec["template"]["spec"]
        pod["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": shops.name}}]
        pod["containers"][0]["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
        shops.apply(
            "apps/v1", kind, metadata={"annotations": {"edgekube.io/rollout-policy": shops.name}}, spec=spec
        )
        shops.wait(lambda: version in shops.served(), f"{version} runs")

    claim = {"accessModes": ["ReadWriteOncePod"], "resources": {"requests": {"storage": "1Mi"}}}
    shops.apply("v1", "PersistentVolumeClaim", spec=claim)
    shops.set_policy(soakSeconds=600)
    deploy("v1")
    deploy("v2")
    source = NODES[shops.served().index("v2")]
    target = next(node for node in NODES if node != source)
    shops.wait_for_soak(source)
    result = shops.cluster.edgekube("volume", "move", shops.name, "--to", target)
    assert result.returncode == 0, result.stderr
    shops.wait_for_soak(target)
    shops.set_policy(soakSeconds=5)
    shops.wait_for_phase("Complete")
    assert shops.responses(target) == ["v2"]
