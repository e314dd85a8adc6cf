"""Starts real clusters as a user would, and runs the real kubectl against them.

A cluster is either a single machine (`edgekube up`) or a lab of several simulated machines.
"""

import contextlib
import json
import os
import resource
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
import yaml

from edgekube.api.helpers.conditions import is_condition_true
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Resource
from edgekube.client import kubeconfig
from edgekube.config.options import UpOptions
from edgekube.config.paths import ServerPaths
from edgekube.install.local import sandbox
from edgekube.install.local.up import Api, NotFoundError, UpError, down, up
from edgekube.lab import Lab, LabOptions, demo, power
from edgekube.lab.disk import Disk
from tests.support import cluster_logs
from tests.support.ports import free_port
from tests.support.waiting import eventually

IMAGE = demo.IMAGE
BIN = Path(sys.executable).parent
ALL_CLEAR = "Everything is all right."
ALL_CLEAR_SECONDS = 130
"""A little more than the two minutes within which `edgekube status` lists a lasting problem."""
BIND_UDP_PORT = """
import signal, socket, sys
listener = socket.socket(type=socket.SOCK_DGRAM)
listener.bind(("", int(sys.argv[1])))
signal.pause()
"""


class Tools:
    """A base class with helpers that run commands against a cluster and read its logs."""

    @property
    def paths(self) -> ServerPaths:
        raise NotImplementedError

    @property
    def log_files(self) -> Sequence[Path]:
        raise NotImplementedError

    @property
    def api(self) -> Api:
        return Api(kubeconfig.load((self.paths.kubeconfig,)))

    @property
    def env(self) -> dict[str, str]:
        return {
            **os.environ,
            "KUBECONFIG": str(self.paths.kubeconfig),
            "KUBECACHEDIR": str(self.paths.root.parent / "kubectl-cache"),
        }

    def kubectl(self, *args: str, stdin: str = "", check: bool = True, timeout: float = 60) -> str:
        result = self.run([str(BIN / "kubectl"), *args], stdin=stdin, timeout=timeout)
        if check and result.returncode:
            pytest.fail(
                f"kubectl {' '.join(args)}: {result.returncode}\n{result.stdout}{result.stderr}\n"
                f"{self.logs()}"
            )
        return result.stdout if check else result.stdout + result.stderr

    def edgekube(self, *args: str, stdin: str = "") -> "subprocess.CompletedProcess[str]":
        return self.run([str(BIN / "edgekube"), *args], stdin=stdin)

    def run(
        self, command: Sequence[str], *, stdin: str = "", timeout: float = 60
    ) -> "subprocess.CompletedProcess[str]":
        return subprocess.run(
            command, input=stdin, capture_output=True, text=True, env=self.env, timeout=timeout, check=False
        )

    def popen(self, *args: str, **kwargs: Any) -> "subprocess.Popen[bytes]":
        return subprocess.Popen([str(BIN / "kubectl"), *args], env=self.env, **kwargs)

    def json(self, *args: str) -> Any:
        return json.loads(self.kubectl(*args, "-o", "json"))

    def get(self, resource: Resource, name: str, *, namespace: str = "default") -> Any:
        """Read an object. A request from this process takes much less CPU time than a start of kubectl."""
        return self.api.json("GET", resource.path(namespace, name))

    def items(self, resource: Resource, *, namespace: str = "default", labels: str = "") -> list[Any]:
        """List the objects that match a label selector. An empty namespace selects all namespaces."""
        path = resource.path(namespace)
        return self.api.json("GET", f"{path}?labelSelector={quote(labels)}")["items"]

    def create(self, manifests: str, *, namespace: str = "default") -> None:
        """Create the objects in a YAML text, like `kubectl create -f`."""
        api = self.api
        for tree in filter(None, yaml.safe_load_all(manifests)):
            path = "/api/v1" if tree["apiVersion"] == "v1" else f"/apis/{tree['apiVersion']}"
            resources = api.json("GET", path)["resources"]
            found = next(
                each for each in resources if each["kind"] == tree["kind"] and "/" not in each["name"]
            )
            if found["namespaced"]:
                path += f"/namespaces/{tree['metadata'].get('namespace', namespace)}"
            api.json("POST", f"{path}/{found['name']}?fieldValidation=Strict", tree)

    def delete(self, resource: Resource, name: str, *, namespace: str = "default") -> None:
        """Delete an object, and wait until it is gone or replaced."""
        uid = self.get(resource, name, namespace=namespace)["metadata"]["uid"]
        self.api.call("DELETE", resource.path(namespace, name))

        def is_gone() -> bool:
            try:
                return self.get(resource, name, namespace=namespace)["metadata"]["uid"] != uid
            except NotFoundError:
                return True

        eventually(is_gone, f"{name} is deleted", seconds=120)

    def wait_for_pod(self, name: str, *, namespace: str = "default") -> None:
        """Wait until an existing pod is Ready."""
        eventually(
            lambda: is_condition_true(self.get(core.PODS, name, namespace=namespace), "Ready"),
            f"pod {name} is Ready",
            seconds=200,
        )

    def patch(self, resource: Resource, name: str, *, namespace: str = "default", **fields: Any) -> None:
        """Change top-level fields of an object with a JSON merge patch."""
        path = resource.path(namespace, name)
        self.api.json("PATCH", path, fields, content_type="application/merge-patch+json")

    def wait_for_rollout(self, resource: Resource, name: str, *, namespace: str = "default") -> None:
        """Wait until all pods of a Deployment, StatefulSet or DaemonSet are up to date and available."""

        def is_complete() -> bool:
            tree = self.get(resource, name, namespace=namespace)
            status = tree.get("status", {})
            if status.get("observedGeneration") != tree["metadata"]["generation"]:
                return False
            if tree["kind"] == "DaemonSet":
                desired = status["desiredNumberScheduled"]
                counts = ("updatedNumberScheduled", "numberAvailable")
            else:
                desired = tree["spec"]["replicas"]
                counts = ("replicas", "updatedReplicas", "availableReplicas")
            return all(status.get(count) == desired for count in counts)

        eventually(is_complete, f"{name} is rolled out", seconds=120)

    def wait_for_all_clear(self) -> None:
        """Wait until `edgekube status` lists no problem, not even a warning."""
        for _ in range(ALL_CLEAR_SECONDS // 2):
            result = self.edgekube("status")
            if ALL_CLEAR in result.stdout:
                return
            time.sleep(2)
        pytest.fail(result.stdout + result.stderr)

    def assert_no_false_alarm(self) -> None:
        """Wait for the all-clear, and check that it outlasts the grace time of every check."""
        self.wait_for_all_clear()
        for _ in range(ALL_CLEAR_SECONDS // 10):
            time.sleep(10)
            result = self.edgekube("status")
            assert ALL_CLEAR in result.stdout, result.stdout + result.stderr

    def logs(self) -> str:
        text = ""
        for file in self.log_files:
            text += f"--- {file}\n" + "\n".join(file.read_text(errors="replace").splitlines()[-40:]) + "\n"
        return text

    def namespace(self, name: str) -> Iterator[str]:
        """Create a namespace, yield its name, and then delete it. This is the body of a fixture."""
        self.api.json("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        eventually(
            lambda: self.api.json("GET", f"/api/v1/namespaces/{name}/serviceaccounts")["items"],
            f"namespace {name} has its default ServiceAccount",
        )
        yield name
        self.delete(core.NAMESPACES, name)


@dataclass(frozen=True)
class Namespaced:
    """Runs kubectl in one namespace when it is called. Its methods use the API, which is cheaper."""

    cluster: Tools
    name: str

    def __call__(self, *args: str, **options: Any) -> str:
        return self.cluster.kubectl("-n", self.name, *args, **options)

    def create(self, manifests: str) -> None:
        self.cluster.create(manifests, namespace=self.name)

    def get(self, resource: Resource, name: str) -> Any:
        return self.cluster.get(resource, name, namespace=self.name)

    def delete(self, resource: Resource, name: str) -> None:
        self.cluster.delete(resource, name, namespace=self.name)

    def wait_for_rollout(self, resource: Resource, name: str) -> None:
        self.cluster.wait_for_rollout(resource, name, namespace=self.name)

    def event_reasons(self) -> set[str]:
        return {event["reason"] for event in self.cluster.items(core.EVENTS, namespace=self.name)}

    def wait_for_pod(self, name: str) -> None:
        self.cluster.wait_for_pod(name, namespace=self.name)


@dataclass(frozen=True)
class Cluster(Tools):
    """A running single-machine cluster."""

    options: UpOptions
    disk: Disk | None = None
    """The disk that holds the data directory, or None if that directory is on the host's disk."""

    @property
    def paths(self) -> ServerPaths:
        return ServerPaths(self.options.data_dir / "server")

    @property
    def log_files(self) -> Sequence[Path]:
        return sorted((self.options.data_dir / "logs").glob("*.log"))

    def run_demo(self) -> str:
        """Deploy the demo, and return its output."""
        lines: list[str] = []
        demo.run(self.options, lines.append)
        return "\n".join(lines)

    def cut_power(self) -> None:
        """Cut the power of a cluster that has its own disk. All unsynced data is lost."""
        handle = sandbox.find(self.options.run_dir, self.options.name)
        assert handle is not None
        assert self.disk is not None, "the cluster was started without has_own_disk=True"
        power.cut_power(self.disk, lambda: power.namespace_processes(handle.pid))
        assert sandbox.wait_for_exit(handle, power.EXIT_TIMEOUT_SECONDS)

    def inside(self, *command: str, timeout: float = 60) -> "subprocess.CompletedProcess[str]":
        """Run a command on the node, inside the namespaces of its sandbox."""
        handle = sandbox.find(self.options.run_dir, self.options.name)
        assert handle is not None
        return subprocess.run(
            sandbox.enter(handle, command), capture_output=True, text=True, timeout=timeout, check=False
        )

    def open_udp_port(self, deployment: str, port: int) -> None:
        """Bind a UDP port in a stand-in's pod until the cluster stops, because BusyBox cannot do that."""
        self.kubectl("rollout", "status", f"deployment/{deployment}")
        pods = (pod["metadata"] for pod in self.api.json("GET", "/api/v1/namespaces/default/pods")["items"])
        (uid,) = (pod["uid"] for pod in pods if pod["name"].startswith(f"{deployment}-"))
        command = ("nsenter", f"--net=/run/netns/ek-{uid}", sys.executable, "-c", BIND_UDP_PORT, str(port))
        self.inside("sh", "-c", f"{shlex.join(command)} >/dev/null 2>&1 &")

    def pid_of(self, pattern: str) -> int:
        """Return the host PID of the oldest sandbox process whose command line contains `pattern`.

        Return 0 if there is no such process.
        """
        handle = sandbox.find(self.options.run_dir, self.options.name)
        assert handle is not None
        namespace = os.readlink(f"/proc/{handle.pid}/ns/pid")
        found = []
        for entry in Path("/proc").iterdir():
            if not entry.name.isdigit() or int(entry.name) == handle.pid:
                continue
            try:
                line = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode()
                if pattern in line and os.readlink(entry / "ns/pid") == namespace:
                    # A forked child has its parent's command line until it calls exec, and PIDs wrap around.
                    # So compare the start times.
                    started = (entry / "stat").read_text().rpartition(")")[2].split()[19]
                    found.append((int(started), int(entry.name)))
            except OSError:
                continue
        return min(found, default=(0, 0))[1]

    def kill(self, pattern: str, signal_number: int = signal.SIGKILL) -> int:
        """Wait until a process that matches `pattern` runs, send it a signal, and return its PID.

        The signal is never sent to PID 0, which would mean the test run's own process group.
        """

        def signaled() -> int:
            with contextlib.suppress(ProcessLookupError):
                if pid := self.pid_of(pattern):
                    os.kill(pid, signal_number)
                    return pid
            return 0

        return eventually(signaled, f"a process that matches {pattern!r} is running")


@dataclass(frozen=True)
class LabCluster(Tools):
    """A running lab, which is a cluster of several simulated machines."""

    lab: Lab

    @property
    def paths(self) -> ServerPaths:
        return self.lab.server_paths

    @property
    def log_files(self) -> Sequence[Path]:
        return sorted(self.lab.options.directory.glob("logs/*/*.log"))


@contextlib.contextmanager
def few_open_files() -> Iterator[None]:
    """Lower the soft limit on open files to 1024, the default under systemd and in shells."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@contextlib.contextmanager
def running_lab(directory: Path, *, name: str, programs: Any = (), **options: Any) -> Iterator[LabCluster]:
    """Run a lab with the demo image on every node. Its logs are kept after it stops.

    Args:
        name: The prefix of the lab's name. The PID is appended to make it unique.
        programs: Entries to add to `Lab.programs`.
        **options: Other fields of `LabOptions`.
    """
    demo.place_image(directory / "images")
    images = tuple((directory / "images").iterdir())
    lab = Lab(
        LabOptions(
            directory=directory, name=f"{name}-{os.getpid()}", port=free_port(), images=images, **options
        )
    )
    lab.programs.update(programs)
    cluster = LabCluster(lab)
    try:
        lab.up()
        yield cluster
        cluster_logs.CHECK.observe_frequent_warnings()
    except UpError as error:
        pytest.fail(f"{error}\n{cluster.logs()}")
    finally:
        lab.down()


@contextlib.contextmanager
def running_cluster(
    directory: Path, *, name: str, has_own_disk: bool = False, **options: Any
) -> Iterator[Cluster]:
    """Run a single-machine cluster with the demo image, a unique name and a free port.

    `has_own_disk` puts the data directory on a disk image, which `Cluster.cut_power` requires.
    """
    disk = Disk(image=directory / "data.img", folder=directory / "data") if has_own_disk else None
    cluster = Cluster(
        UpOptions(
            data_dir=directory / "data",
            run_dir=directory / "run",
            name=f"{name}-{os.getpid()}",
            port=free_port(),
            node_name="edge1",
            **options,
        ),
        disk,
    )
    demo.place_image(cluster.options.data_dir / "agent" / "images")
    try:
        if disk is not None:
            disk.mount()
        with few_open_files():
            up(cluster.options, print)
        yield cluster
        cluster_logs.CHECK.observe_frequent_warnings()
    finally:
        down(cluster.options, print)
        if disk is not None:
            cluster_logs.CHECK.collect()
            disk.unmount()
