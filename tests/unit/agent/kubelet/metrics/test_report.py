"""Tests the kubelet's metrics pages, from a simulated node's measurements to Prometheus' text format."""

import asyncio
import json
import os
import zlib

import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families

from edgekube.agent.kubelet.metrics import storage
from edgekube.api.types import core_v1
from edgekube.apiserver.kubelet.reports import render
from edgekube.protocol.base import NODE_METRICS, STDOUT
from tests.support.kubelet.streams import Pipe, serve

pytestmark = pytest.mark.looptime


@pytest.fixture(autouse=True)
def no_claim_timeout(monkeypatch):
    """Virtual time would pass the timeout while a thread reads the file system."""
    monkeypatch.setattr(storage, "CLAIM_TIMEOUT_SECONDS", None)


async def read_page(harness, page):
    pipe = Pipe()
    await serve(harness, pipe, kind=NODE_METRICS, url=page)
    return render(page, json.loads(zlib.decompress(pipe.of(STDOUT))))[1].decode()


async def scrape(harness, page):
    """Return a function that lists the values of a metric's samples that have the given labels."""
    families = text_string_to_metric_families(await read_page(harness, page))
    samples = [sample for family in families for sample in family.samples]
    return lambda name, /, **labels: [
        each.value for each in samples if each.name == name and labels.items() <= each.labels.items()
    ]


async def run(harness, *pods):
    harness.start()
    for pod in pods:
        harness.put(pod)
        await harness.until(lambda uid=pod.metadata.uid: uid in harness.reporter.statuses)
    await harness.until(lambda: all(worker.has_volumes for worker in harness.kubelet.workers.values()), 600)
    await asyncio.sleep(40)


def add_claim(harness, folder):
    """Bind the claim `data` to a folder, and return a pod's volume for it."""
    folder.mkdir()
    meta = {"name": "data", "namespace": "default", "uid": "c1"}
    claim = {"metadata": meta, "spec": {"volumeName": "pv"}}
    volume = {"metadata": {"name": "pv"}, "spec": {"hostPath": {"path": str(folder)}, "claimRef": meta}}
    harness.cache.claims.set(msgspec.convert(claim, core_v1.PersistentVolumeClaim))
    harness.cache.volumes.set(msgspec.convert(volume, core_v1.PersistentVolume))
    return {"name": "disk", "persistentVolumeClaim": {"claimName": "data"}}


async def test_cadvisor_page_has_throttling_counters_only_for_containers_with_a_limit(harness, pod_factory):
    limits = {"cpu": "250m", "memory": "64Mi"}
    containers = [{"name": "limited", "resources": {"limits": limits, "requests": limits}}, {"name": "free"}]
    await run(harness, pod_factory({"containers": containers}))
    values = await scrape(harness, "metrics/cadvisor")
    assert values("container_memory_cache", pod="web", image="fake/sleep") == [1 << 20, 1 << 20]
    assert len(values("container_memory_rss", pod="web")) == 2
    assert values("container_spec_cpu_quota") == [25_000]
    assert values("container_spec_memory_limit_bytes", container="limited") == [64 << 20]
    assert values("container_cpu_cfs_throttled_periods_total", container="limited") == [0]
    assert values("container_cpu_cfs_throttled_periods_total", container="free") == []
    assert values("container_network_receive_packets_dropped_total", pod="web") == [0]
    assert values("container_memory_working_set_bytes", id="/") == [1 << 30]
    assert values("machine_cpu_cores") == [4]


async def test_metrics_page_counts_pods_and_failures_without_repeating_container_usage(harness, pod_factory):
    harness.machine.pull_errors["example.org"] = "no route to host"
    waiting = pod_factory({"containers": [{"name": "c", "image": "example.org/app"}]}, name="b", uid="b")
    await run(harness, pod_factory(), waiting)
    values = await scrape(harness, "metrics")
    assert values("kubelet_node_name", node="pi") == [1]
    assert (values("kubelet_running_pods"), values("kubelet_active_pods")) == ([1], [2])
    assert values("kubelet_running_containers", container_state="running") == [1]
    assert values("kubelet_pod_start_duration_seconds_count") == [1]
    assert values("kubelet_runtime_operations_total", operation_type="start_container") == [1]
    assert values("kubelet_runtime_operations_errors_total", operation_type="start_container") == [0]
    assert values("kubelet_runtime_operations_errors_total", operation_type="pull_image")[0] > 0
    assert values("container_cpu_usage_seconds_total") == []


async def test_claim_of_a_crashing_pod_has_volume_metrics(harness, pod_factory, tmp_path):
    volumes = [add_claim(harness, tmp_path / "claimed")]
    await run(
        harness, pod_factory({"containers": [{"name": "c", "image": "fake/exit:1"}], "volumes": volumes})
    )
    values = await scrape(harness, "metrics")
    disk = os.statvfs(tmp_path)
    capacity = values(
        "kubelet_volume_stats_capacity_bytes", namespace="default", persistentvolumeclaim="data"
    )
    assert capacity == [disk.f_blocks * disk.f_frsize]


async def test_summary_has_rss_and_volumes_but_the_periodic_report_does_not(harness, pod_factory, tmp_path):
    volumes = [add_claim(harness, tmp_path / "claimed"), {"name": "scratch", "emptyDir": {}}]
    await run(harness, pod_factory({"volumes": volumes}))
    (scratch,) = (tmp_path / "pods").rglob("scratch")
    (scratch / "file").write_bytes(os.urandom(1 << 16))
    (pod,) = json.loads(await read_page(harness, "stats/summary"))["pods"]
    claim, empty_dir = pod["volume"]
    assert claim["pvcRef"] == {"name": "data", "namespace": "default"}
    assert pod["ephemeral-storage"]["usedBytes"] >= empty_dir["usedBytes"] >= 1 << 16
    assert pod["memory"]["rssBytes"] == pod["containers"][0]["memory"]["rssBytes"] > 0
    assert "rssBytes" not in json.dumps(harness.reporter.summaries)


async def test_probes_page_counts_results_by_container_and_type(harness, pod_factory):
    container = {
        "name": "c",
        "livenessProbe": {"exec": {"command": ["true"]}},
        "readinessProbe": {"exec": {"command": ["false"]}},
    }
    await run(harness, pod_factory({"containers": [container]}))
    values = await scrape(harness, "metrics/probes")
    labels = {"container": "c", "pod": "web", "pod_uid": "uid-web"}
    assert values("prober_probe_total", probe_type="Liveness", result="successful", **labels)[0] > 1
    assert values("prober_probe_total", probe_type="Readiness", result="failed", **labels)[0] > 1
    assert values("prober_probe_total", probe_type="Liveness", result="failed") == []
