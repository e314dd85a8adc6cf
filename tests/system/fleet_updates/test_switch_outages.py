"""Updates a DaemonSet, a Deployment and a StatefulSet in a lab, and cuts the link and the power at each step.

The containers and the registry are real. Each version of the app serves its name on a host port, as soon as
the test creates a file with that name. The tests share one lab and run in order.
"""

import contextlib
import json
import random
import shutil
import time
from pathlib import Path

import psutil
import pytest

from edgekube.host.runtime.image_archive import write_archive
from edgekube.lib.architecture import goarch
from tests.support.e2e.harness import running_lab
from tests.support.registry import REGISTRY, REGISTRY_MACHINE, REGISTRY_PORT, Registry
from tests.support.waiting import eventually
from tests.system.outages.offline.observations import processes
from tests.system.outages.power_cuts.images import Image, push_image

pytestmark = pytest.mark.timeout(900)
NODE = "node1"
PORTS = {"DaemonSet": 8081, "Deployment": 8082, "StatefulSet": 8083}
SCRIPT = "trap exit TERM; until [ -e /gate/{version} ]; do sleep 1; done; exec httpd -f -h /www"
LARGE_BYTES = 6_000_000
"""A size above the limit for pulls during metered hours."""


def image_of(version, registry=REGISTRY):
    return f"{registry}/{version}:1"


def push(registry, folder, version):
    image = Image(image_of(version), folder / f"{version}.tar", "")
    ballast = random.Random(1).randbytes(LARGE_BYTES if version == "large" else 0)
    write_archive(
        image.archive,
        image.name,
        binary=Path(shutil.which("busybox")),
        applets=("sh", "httpd", "sleep"),
        files={"www/index.html": version.encode(), "ballast": ballast},
        command=("sh", "-c", SCRIPT.format(version=version)),
        architecture=goarch(),
    )
    push_image(registry, image)


def workload(kind, gate):
    container = {
        "name": "app",
        "image": image_of("first"),
        "imagePullPolicy": "Always",
        "ports": [{"containerPort": 80, "hostPort": PORTS[kind]}],
        "readinessProbe": {"httpGet": {"port": 80}, "periodSeconds": 1, "timeoutSeconds": 10},
        "volumeMounts": [{"name": "gate", "mountPath": "/gate"}],
    }
    labels = {"app": kind.lower()}
    pod = {
        "containers": [container],
        "volumes": [{"name": "gate", "hostPath": {"path": str(gate)}}],
        "terminationGracePeriodSeconds": 1,
    }
    return {
        "apiVersion": "apps/v1",
        "kind": kind,
        "metadata": {"name": kind.lower(), "annotations": {"edgekube.io/rollout-policy": "careful"}},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }


class Shop:
    """A lab with one node that runs the three workloads."""

    def __init__(self, cluster, gate):
        self.cluster = cluster
        self.lab = cluster.lab
        self.api = cluster.api
        self.gate = gate
        self.is_plugged = True

    def apply(self, *items):
        manifest = {"apiVersion": "v1", "kind": "List", "items": items}
        self.cluster.kubectl("apply", "-f", "-", stdin=json.dumps(manifest))

    def set_policy(self, *, ready_timeout):
        spec = {"soakSeconds": 1, "minReadySeconds": 2, "readyTimeoutSeconds": ready_timeout}
        self.apply(
            {
                "apiVersion": "edgekube.io/v1",
                "kind": "RolloutPolicy",
                "metadata": {"name": "careful"},
                "spec": spec,
            }
        )

    def roll_out(self, version, kinds=tuple(PORTS), *, registry=REGISTRY):
        names = (f"{kind}/{kind.lower()}" for kind in kinds)
        self.cluster.kubectl("set", "image", *names, f"app={image_of(version, registry)}")

    def wait(self, condition, what):
        try:
            eventually(condition, what, seconds=120, interval=0.5)
        except pytest.fail.Exception:
            print(self.served(), self.phases_on_disk(), self.rollouts(), self.conditions(), sep="\n")
            print(self.cluster.logs())
            raise
        print(time.strftime("%X"), what)

    def served(self):
        """Return the version that each host port serves. This works without the node's network."""
        script = "".join(
            f"timeout 2 busybox wget -Y off -qO- http://127.0.0.1:{port}/; echo;" for port in PORTS.values()
        )
        return self.lab.run(NODE, ["sh", "-c", script]).stdout.splitlines()

    def programs(self, name, argument):
        """Return the PIDs of the node's programs with a name and an argument, without their forks."""
        parents = {}
        for process in processes(self.lab, NODE, argument):
            with contextlib.suppress(psutil.NoSuchProcess):
                if process.info["cmdline"][0] == name:
                    parents[process.pid] = process.ppid()
        return {pid for pid, parent in parents.items() if parent not in parents}

    def web_servers(self):
        return self.programs("httpd", "/www")

    def waiting_containers(self, version):
        """Return the number of containers that run a version and wait for its file."""
        return len(self.programs("sh", f"/gate/{version}"))

    def wait_until_serving(self, version):
        self.wait(lambda: self.served() == [version] * 3, f"all host ports serve the version {version}")
        assert len(self.web_servers()) == 3

    def pods(self):
        return self.api.json("GET", "/api/v1/namespaces/default/pods")["items"]

    def conditions(self):
        """Return the pod name, the reason and the message of each condition that is about an update."""
        return [
            (pod["metadata"]["name"], each["reason"], each["message"])
            for pod in self.pods()
            for each in pod["status"].get("conditions", ())
            if each["type"].startswith("edgekube.io/") and "message" in each
        ]

    def wait_for_conditions(self, reason, text="", *, count=3):
        self.wait(
            lambda: sum(reason == each[1] and text in each[2] for each in self.conditions()) == count,
            f"{count} pods report {reason}",
        )

    def rollouts(self):
        items = self.api.json("GET", "/apis/edgekube.io/v1/namespaces/default/stagedrollouts")["items"]
        return [each.get("status", {}) for each in items]

    def wait_for_rollouts(self, phase, version, *, registry=REGISTRY):
        expected = [(phase, [image_of(version, registry)])] * 3
        self.wait(
            lambda: [(each.get("phase"), each.get("images")) for each in self.rollouts()] == expected,
            f"the rollouts of the version {version} are {phase}",
        )

    def phases_on_disk(self):
        """Return the node's own record of its switches, which is also readable while it is offline."""
        file = self.lab.options.directory / NODE / "agent" / "switches.json"
        return file.read_bytes() if file.exists() else b""

    def reboot_offline(self):
        """Cut the node's power, which loses all unsynced data, and start it without a network."""
        self.lab.cut_power(NODE)
        self.lab.start_node(NODE, plugged=False)
        self.is_plugged = False

    def reconnect(self):
        if not self.is_plugged:
            self.lab.plug(NODE)
            self.is_plugged = True
        self.lab.link(NODE, "up")


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    folder = tmp_path_factory.mktemp("switch")
    gate = folder / "gate"
    gate.mkdir()
    flags = (f"--private-registry={folder / 'registries.yaml'}",)
    with (
        running_lab(folder / "lab", name="switch", nodes=1, agent_flags=flags) as cluster,
        Registry(cluster.lab).running(folder) as registry,
    ):
        for version in ("first", "second", "broken", "large"):
            push(registry, folder, version)
        (gate / "first").touch()
        running = Shop(cluster, gate)
        running.set_policy(ready_timeout=600)
        running.apply(*(workload(kind, gate) for kind in PORTS))
        running.wait_until_serving("first")
        running.wait_for_rollouts("Complete", "first")
        yield running


@pytest.fixture(autouse=True)
def _connected(shop):
    """Undo the faults that a failed test has left."""
    shop.lab.link(REGISTRY_MACHINE, "up")
    shop.reconnect()


def test_mistyped_tag_stops_no_container(shop):
    before = shop.web_servers()
    # The refusal of a mirror is not final while the mirrored registry is unreachable, so name the registry.
    address = f"{shop.lab.address(REGISTRY_MACHINE)}:{REGISTRY_PORT}"
    file = shop.gate.parent / "registries.yaml"
    mirrors = json.loads(file.read_text())["mirrors"]
    file.write_text(json.dumps({"mirrors": mirrors | {address: mirrors[REGISTRY]}}))
    shop.roll_out("mistyped", registry=address)
    shop.wait_for_rollouts("RolledBack", "mistyped", registry=address)
    assert [node["reason"] for each in shop.rollouts() for node in each["nodes"]] == ["DownloadFailed"] * 3
    assert (shop.web_servers(), shop.served()) == (before, ["first"] * 3)


def test_good_version_arrives_despite_cuts_during_the_download_the_trial_and_the_commit(shop):
    shop.lab.link(REGISTRY_MACHINE, "down")
    shop.roll_out("second")
    shop.wait_for_conditions("DownloadBlocked", "is unavailable")
    shop.reboot_offline()
    shop.lab.link(REGISTRY_MACHINE, "up")
    shop.wait_until_serving("first")

    shop.reconnect()
    shop.wait_for_conditions("Trial")
    shop.lab.link(NODE, "down")
    shop.wait(lambda: shop.waiting_containers("second") == 3, "the new containers run")
    assert not shop.web_servers()
    shop.reboot_offline()
    shop.wait_until_serving("first")
    (shop.gate / "second").touch()
    shop.reconnect()
    shop.wait_until_serving("second")

    shop.wait(lambda: b'"Trial"' not in shop.phases_on_disk(), "the node has committed all switches")
    shop.reboot_offline()
    shop.wait_until_serving("second")

    before = shop.web_servers()
    shop.reconnect()
    shop.wait_for_rollouts("Complete", "second")
    shop.wait(lambda: len(shop.pods()) == 3, "the server has deleted the predecessors")
    assert (shop.web_servers(), shop.served()) == (before, ["second"] * 3)


def test_node_goes_back_without_the_server_despite_cuts_during_and_after_the_trial(shop):
    working = shop.served()[0]
    # The timeout must end the trial before the lost connection postpones it.
    shop.set_policy(ready_timeout=12)
    shop.roll_out("broken")
    shop.wait(lambda: shop.waiting_containers("broken") == 3, "the broken containers run")
    shop.lab.link(NODE, "down")
    shop.reboot_offline()
    shop.wait_until_serving(working)

    shop.wait(lambda: shop.phases_on_disk().count(b'"RolledBack"') == 3, "the node has saved its decisions")
    shop.reboot_offline()
    shop.wait_until_serving(working)
    assert not shop.waiting_containers("broken")

    before = shop.web_servers()
    shop.reconnect()
    shop.wait_for_rollouts("RolledBack", "broken")
    for rollout in shop.rollouts():
        assert "did not become ready within 12 seconds" in rollout["nodes"][0]["message"]
    print(shop.cluster.edgekube("status").stdout, shop.cluster.kubectl("get", "pods"))
    assert (shop.web_servers(), shop.served()) == (before, [working] * 3)


def test_daemon_set_without_a_policy_keeps_its_pod_until_the_metered_hours_are_over(shop):
    working = shop.served()[0]
    (shop.gate / "large").touch()
    hours = "-".join(time.strftime("%H:%M", time.localtime(time.time() + each)) for each in (-3600, 3600))
    shop.roll_out(working, ["DaemonSet"])
    shop.cluster.kubectl("annotate", "daemonset", "daemonset", "edgekube.io/rollout-policy-")
    # The budget adds a condition, which shows that the agent has read both annotations.
    annotations = (f"edgekube.io/metered-hours={hours}", "edgekube.io/data-budget=100G")
    shop.cluster.kubectl("annotate", "node", NODE, *annotations)
    shop.cluster.kubectl("wait", f"node/{NODE}", "--for=condition=OverBudget=False", "--timeout=50s")
    before = shop.web_servers()
    shop.roll_out("large", ["DaemonSet"])
    shop.wait_for_conditions("DownloadDeferred", "metered-hours", count=1)
    assert (shop.web_servers(), shop.served()[0]) == (before, working)
    shop.cluster.kubectl("annotate", "node", NODE, "edgekube.io/metered-hours-")
    shop.wait(lambda: shop.served()[0] == "large", "the DaemonSet serves the large version")
