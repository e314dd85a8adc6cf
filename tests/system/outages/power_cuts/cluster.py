"""Runs the suite's lab, and compares it with a record of everything that must survive a power cut."""

import itertools
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass

from edgekube.api.edge.backups import CONFIGURATION_PATH
from edgekube.api.helpers.conditions import is_condition_true
from edgekube.install.local.up import NotFoundError, UpError
from edgekube.lab import Lab, LabOptions
from edgekube.lab.lab import PROGRAM
from tests.support.ports import free_port
from tests.support.registry import Registry
from tests.system.outages.chaos.fleet import NoRecovery, wait_until_none
from tests.system.outages.chaos.workloads import manifest
from tests.system.outages.power_cuts.images import Image, build_image

SERVER = "server1"
NODE = "node1"
NEW_NODE = "node2"
PODS = "/api/v1/namespaces/default/pods"
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
SECRET_VALUE = "intact"
RECOVERY_TIMEOUT_SECONDS = 90
RECENT_POD_COUNT = 2
"""The number of pods from earlier rounds that keep running, so that later cuts also hit their files."""


@dataclass(frozen=True)
class Pod:
    name: str
    image: Image
    machine: str


def wait_until_fine(problems):
    """Wait until `problems()` returns nothing. Raise NoRecovery with the last problems on timeout."""
    wait_until_none(problems, seconds=RECOVERY_TIMEOUT_SECONDS, interval=0.2)


class Cluster:
    """One server and one node, and a second node that only runs while it joins.

    Attributes:
        pods: The pods that must run, oldest first.
        allowed_values: The values that each ConfigMap may have. None means that it may be missing. There are
            several values only after a write that was not acknowledged.
    """

    def __init__(self, lab, folder, *, registry, base_image):
        self.lab = lab
        self.folder = folder
        self.registry = registry
        self.base_image = base_image
        self.api = lab.api()
        self.pods = []
        self.allowed_values = {}
        self.acknowledged_writes = []
        self._cut_at = {}
        self._numbers = itertools.count(1)

    def unique_name(self, prefix):
        return f"{prefix}-{next(self._numbers)}"

    def cut_power(self, *machines):
        with ThreadPoolExecutor(len(machines)) as pool:
            list(pool.map(self.lab.cut_power, machines))
        self._cut_at |= dict.fromkeys(machines, time.clock_gettime(time.CLOCK_BOOTTIME))

    def start_command(self, machine, *arguments):
        """Start `edgekube` on a machine, so that a power cut interrupts it. Return the process."""
        with (self.folder / "commands.log").open("a") as log:
            command = self.lab.command(machine, [*PROGRAM, *map(str, arguments)])
            return subprocess.Popen(command, stdout=log, stderr=log)

    def create_pod(self, image, *, machine=NODE, node_name=NODE):
        pod = Pod(self.unique_name("pod"), image, machine)
        container = {
            "name": "main",
            "image": image.name,
            "volumeMounts": [{"name": "s", "mountPath": "/secret"}],
        }
        spec = {
            "containers": [container],
            "nodeSelector": {"kubernetes.io/hostname": node_name},
            "terminationGracePeriodSeconds": 1,
            "volumes": [{"name": "s", "secret": {"secretName": "shared"}}],
        }
        self.api.json("POST", PODS, manifest("v1", "Pod", pod.name, spec=spec))
        self.pods.append(pod)
        return pod

    def delete_pod(self, pod, *, grace_seconds=1):
        self.api.call("DELETE", f"{PODS}/{pod.name}?gracePeriodSeconds={grace_seconds}")
        self.pods.remove(pod)

    def delete_old_pods(self):
        """Make room for a new pod. The first pod is never deleted, so it goes through every power cut."""
        while len(self.pods) > RECENT_POD_COUNT:
            self.delete_pod(self.pods[1])

    def has_started(self, pod):
        """Return whether a pod's container has started. This is cheap, because it does not use the API."""
        logs = self.lab.disk(pod.machine).folder / "machine/var-log/pods"
        return any(file.stat().st_size for file in logs.glob(f"default_{pod.name}_*/main/*.log"))

    def write(self, name, value):
        """Set a ConfigMap's value, or delete it if `value` is None. Return whether that was acknowledged."""
        self.allowed_values.setdefault(name, {None}).add(value)
        try:
            if value is None:
                with suppress(NotFoundError):
                    self.api.call("DELETE", f"{CONFIG_MAPS}/{name}")
            else:
                body = manifest("v1", "ConfigMap", name, data={"value": value, "copies": value * 500})
                path = f"{CONFIG_MAPS}/{name}?fieldManager=test"
                self.api.json("PATCH", path, body, content_type="application/apply-patch+yaml")
        except UpError:
            return False
        self.allowed_values[name] = {value}
        self.acknowledged_writes.append(name)
        return True

    def stored_values(self):
        """Return the value of each ConfigMap that was ever written, or None if it is missing."""
        data = {
            item["metadata"]["name"]: item.get("data") for item in self.api.json("GET", CONFIG_MAPS)["items"]
        }
        return {name: data[name]["value"] if name in data else None for name in self.allowed_values}

    def wait_for_api(self):
        wait_until_fine(lambda: "" if self.api.ready() else "the API server is not ready")

    def check(self):
        """Wait until exactly the expected pods run, and check the writes. Raise NoRecovery otherwise."""
        wait_until_fine(self._pod_problem)
        for name, value in self.stored_values().items():
            if value not in self.allowed_values[name]:
                raise NoRecovery(f"a write was lost: {name} is {value}, not in {self.allowed_values[name]}")
            self.allowed_values[name] = {value}

    def _pod_problem(self):
        found = {item["metadata"]["name"]: item for item in self.api.json("GET", PODS)["items"]}
        if found.keys() != {pod.name for pod in self.pods}:
            return f"the pods are {sorted(found)}, but should be {[pod.name for pod in self.pods]}"
        for pod in self.pods:
            if not is_condition_true(found[pod.name], "Ready"):
                status = found[pod.name]["status"]
                return f"{pod.name} is not Ready: {status.get('containerStatuses', status)}"
        # The status may be from before the cut. Only a connected node can deliver the log.
        for pod in self.pods:
            started_at, *report = self.api.call("GET", f"{PODS}/{pod.name}/log").decode().split() or ["0"]
            if report != [pod.image.digest, SECRET_VALUE]:
                return f"{pod.name} has damaged files: it printed {started_at} {' '.join(report)}"
            if float(started_at) < self._cut_at.get(pod.machine, 0):
                return f"{pod.name} has not started since the power cut"
        return ""


@contextmanager
def running_cluster(folder, rng):
    """Start a cluster with one pod. Its logs and disks remain in `folder`."""
    base_image = build_image(folder, "base", rng)
    lab = Lab(
        LabOptions(
            directory=folder / "lab",
            name=f"cuts-{os.getpid()}",
            port=free_port(),
            nodes=2,
            images=(base_image.archive,),
            agent_flags=(f"--private-registry={folder / 'registries.yaml'}",),
        )
    )
    with ExitStack() as stack:
        stack.callback(lab.down)
        registry = stack.enter_context(Registry(lab).running(folder))
        lab.start([SERVER, NODE])
        lab.wait_ready([NODE])
        cluster = Cluster(lab, folder, registry=registry, base_image=base_image)
        cluster.api.json("PUT", CONFIGURATION_PATH, {"schedule": "@every 5s"})
        secret = manifest("v1", "Secret", "shared", stringData={"value": SECRET_VALUE})
        cluster.api.json("POST", "/api/v1/namespaces/default/secrets", secret)
        cluster.create_pod(base_image)
        cluster.check()
        yield cluster
