"""Measures every number that the README and the benchmarks page publish, and writes them there.

It compares edgekube with Kubernetes, and then runs parts of `small_board`, `fleet` and `image_update`.

Each cluster has a server and a node with ten idle pods. The benchmark starts the clusters of all runs
at once, and measures what each of them uses while it is idle. It then times the start of each cluster and of
its pods, while no other cluster runs and with all programs already in the page cache.
docs/reference/benchmarks.md describes the method.
"""

import argparse
import json
import os
import statistics
import time
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path

from edgekube.api import cron
from edgekube.api.edge.backups import BackupConfiguration
from edgekube.client import kubeconfig
from edgekube.client.rest import RestClient
from edgekube.host.runtime.podman.service import IDLE_SECONDS
from edgekube.install.local.up import Api, UpError
from edgekube.lab import demo
from edgekube.lib.process.namespaces import Namespace, enter_namespace
from tests.benchmarks import fleet, image_update, method, small_board
from tests.benchmarks.comparison import counters, publish
from tests.benchmarks.comparison.edgekube_cluster import EdgekubeCluster
from tests.benchmarks.comparison.kubernetes_cluster import KubernetesCluster
from tests.benchmarks.comparison.machines import NODE_NAME, server_and_node
from tests.benchmarks.simulated_fleet import measure_fleet
from tests.support.waiting import eventually

CLUSTERS = {"edgekube": EdgekubeCluster, "Kubernetes": KubernetesCluster}
PODS = 10
PODS_PATH = "/api/v1/namespaces/default/pods"
SETTLE_SECONDS = 60
PAUSE_SECONDS = 2 * IDLE_SECONDS
"""The pause before each pod. Podman's service exits meanwhile, as it does on any idle node."""
FLEET_NODES = 1000
DAY_SECONDS = 86400
MONTH_SECONDS = 30 * DAY_SECONDS
MIB = 1 << 20


@contextmanager
def running_cluster(cluster_type):
    """Start a cluster with its pods. Yield the cluster and the durations of these steps."""
    with server_and_node() as (server, node):
        cluster = cluster_type(server, node)
        # Requests from this namespace do not pass through the cable, so they do not count as node traffic.
        enter_namespace(Path(f"/proc/{server.pid}/ns/net"), Namespace.NET)
        start = time.perf_counter()
        cluster.start_server()
        api = Api(kubeconfig.load((cluster.kubeconfig,)))
        server.wait_for(partial(_accepts_pods, api), "the server accepts pods")
        serving = time.perf_counter()
        cluster.start_node()
        node.wait_for(partial(api.node_ready, NODE_NAME), "the node is Ready")
        ready = time.perf_counter()
        cluster.load_image()
        # The first pod also waits for one-time work, such as unpacking the image.
        process_seconds, running_seconds = zip(*list(_start_pods(api))[1:], strict=True)
        durations = {
            publish.SERVER_START: serving - start,
            publish.NODE_START: ready - serving,
            publish.POD_PROCESS: statistics.median(process_seconds) * 1000,
            publish.POD_RUNNING: statistics.median(running_seconds) * 1000,
        }
        yield cluster, durations
        _check_health(cluster, api)


def _accepts_pods(api):
    """Return True once the controllers have created the ServiceAccount that pods need."""
    with suppress(UpError):
        return bool(api.call("GET", "/api/v1/namespaces/default/serviceaccounts/default"))
    return False


def _start_pods(api):
    """Start the pods one at a time. For each, yield the seconds until its command runs and it is Running."""
    with RestClient(api.access) as client, closing(_running_pods(api.access)) as running_pods:
        for number in range(PODS):
            # The kubelet polls its containers once a second. With equal pauses, every pod would be
            # created right after a poll, which is the worst moment.
            time.sleep(PAUSE_SECONDS + number / PODS)
            name = f"idle-{number}"
            command = ["sleep", f"1000000.{os.getpid()}{number}"]
            container = {
                "name": "main",
                "image": demo.IMAGE,
                "command": ["sh", "-c", f"{' '.join(command)} & wait"],
            }
            body = json.dumps({"metadata": {"name": name}, "spec": {"containers": [container]}}).encode()
            start = time.perf_counter()
            client.request("POST", PODS_PATH, (), body=body, content_type="application/json")
            assert name in running_pods, f"the pod {name} did not start"
            running = time.perf_counter()
            process = eventually(partial(counters.process_start_time, command), "the pod's command runs")
            yield process - start, running - start


def _running_pods(access):
    """Watch the pods, and yield the name of each one that changes while it is Running."""
    with RestClient(access) as client:
        pending = b""
        for chunk in client.stream(PODS_PATH, [("watch", "1"), ("timeoutSeconds", "600")]):
            *lines, pending = (pending + chunk).split(b"\n")
            for pod in (json.loads(line)["object"] for line in lines):
                if pod["status"]["phase"] == "Running":
                    yield pod["metadata"]["name"]


def _check_health(cluster, api):
    """Fail unless the cluster has kept all of its programs and pods running."""
    cluster.server.check_programs()
    cluster.node.check_programs()
    assert api.node_ready(NODE_NAME), "the node is no longer Ready"
    pods = api.json("GET", PODS_PATH)["items"]
    containers = [each["status"]["containerStatuses"][0] for each in pods]
    assert [(each["ready"], each["restartCount"]) for each in containers] == [(True, 0)] * PODS, containers


def measure_start(cluster_type):
    with running_cluster(cluster_type) as (_, durations):
        return durations


def measure_idle(cluster_type, seconds):
    with running_cluster(cluster_type) as (cluster, _):
        time.sleep(SETTLE_SECONDS)
        _skip_daily_snapshot(seconds)
        before = _usage(cluster)
        time.sleep(seconds)
        rates = {row: (value - before[row]) / seconds for row, value in _usage(cluster).items()}
        node = counters.memory(counters.system_processes(cluster.node))
        server = counters.memory(counters.system_processes(cluster.server))
    return {
        publish.NODE_MEMORY: node.total / MIB,
        publish.SERVER_MEMORY: server.total / MIB,
        publish.NODE_ANONYMOUS: node.anonymous / MIB,
        publish.SERVER_ANONYMOUS: server.anonymous / MIB,
        **rates,
    }


def _skip_daily_snapshot(seconds):
    """Wait for the daily snapshot if it is due. Extrapolating from 15 minutes would count it 96 times."""
    now = time.time()
    remaining = cron.parse(BackupConfiguration().schedule).next(now) - now
    if remaining < seconds + SETTLE_SECONDS:
        time.sleep(remaining + SETTLE_SECONDS)


def _usage(cluster):
    """Return the counters, scaled so that their increase per second has the unit of the row."""
    return {
        publish.NODE_CPU: counters.cpu_seconds(cluster.node) * 100,
        publish.SERVER_CPU: counters.cpu_seconds(cluster.server) * 100,
        publish.NODE_WRITES: counters.disk_bytes(cluster.node) / 1e6 * DAY_SECONDS,
        publish.SERVER_WRITES: counters.disk_bytes(cluster.server) / 1e6 * DAY_SECONDS,
        publish.TRAFFIC: counters.network_bytes(cluster.node) / 1e6 * MONTH_SECONDS,
    }


def measure_node_in_use():
    rows = small_board.measure_scrape() | small_board.measure_pull() | small_board.measure_backup()
    # The comparison already has the memory of an idle node.
    del rows[f"{small_board.IDLE_NODE} (MiB)"]
    return rows


def measure_deltas():
    return small_board.measure_delta(is_small=False) | small_board.measure_delta(is_small=True)


async def fleet_scenario(nodes):
    return await fleet.join(nodes) | await fleet.roll_out(nodes) | await fleet.idle(nodes, SETTLE_SECONDS)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--seconds", type=int, default=publish.FULL_IDLE_SECONDS, help="duration of the idle measurement"
    )
    options = parser.parse_args()
    idle = method.compare(
        {name: partial(measure_idle, each, options.seconds) for name, each in CLUSTERS.items()},
        reference="Kubernetes",
        name="footprint-idle",
        concurrently=True,
    )
    busy_cores = method.busy_cores()
    start = method.compare(
        {name: partial(measure_start, each) for name, each in CLUSTERS.items()},
        reference="Kubernetes",
        name="footprint-start",
    )
    sections = {
        publish.NODE_IN_USE: measure_node_in_use,
        "deltas": measure_deltas,
        "image update": partial(image_update.measure, *image_update.DEFAULT_RELEASES),
        "fleet": partial(measure_fleet, FLEET_NODES, fleet_scenario),
    }
    others = {}
    for section, measure in sections.items():
        others |= method.compare({section: measure}, runs=1, name=f"footprint-{section.replace(' ', '-')}")
    conditions = publish.Conditions(
        versions=[each.versions() for each in CLUSTERS.values()],
        machine=method.describe_machine(),
        runs=method.run_count(),
        idle_seconds=options.seconds,
        busy_cores=busy_cores,
    )
    publish.write_documents({name: idle[name] | start[name] for name in CLUSTERS}, conditions, others=others)


if __name__ == "__main__":
    main()
