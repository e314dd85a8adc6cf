"""Runs the lab cluster and workloads of the chaos suite, and collects evidence for checker.py."""

import itertools
import json
import os
import shutil
import tempfile
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from edgekube.host.runtime.base import ContainerInfo
from edgekube.install.local.up import UpError, wait_for
from edgekube.lab import Lab, LabOptions, demo
from edgekube.lib.filesystem.key_value_log import KeyValueLog
from tests.support.e2e.harness import LabCluster
from tests.support.ports import free_port
from tests.system.outages.chaos import checker, workloads
from tests.system.outages.chaos.checker import Entry, Evidence
from tests.system.outages.chaos.machine import Machine

COLLECTIONS = {
    "Node": "/api/v1/nodes",
    "Pod": "/api/v1/pods",
    "ConfigMap": "/api/v1/namespaces/default/configmaps",
    "PersistentVolume": "/api/v1/persistentvolumes",
    "PersistentVolumeClaim": "/api/v1/persistentvolumeclaims",
    "Job": "/apis/batch/v1/namespaces/default/jobs",
    "Deployment": "/apis/apps/v1/deployments",
    "StatefulSet": "/apis/apps/v1/statefulsets",
}
PODMAN = ("podman", "--url", "unix:///run/edgekube-node/podman.sock")
RECOVERY_TIMEOUT_SECONDS = 240
DISK_BYTES = 300 << 20


class NoRecovery(Exception):
    """The cluster did not reach the expected state in time."""


def wait_until_none(problems, *, seconds=RECOVERY_TIMEOUT_SECONDS, interval=0.5):
    """Wait until `problems()` returns an empty or false value. It is called every `interval` seconds.

    Raises:
        NoRecovery: Problems remain after the timeout. The exception holds the last ones.
    """
    deadline = time.monotonic() + seconds
    while True:
        try:
            found = problems()
        except UpError as error:
            found = error
        if not found:
            return
        if time.monotonic() > deadline:
            raise NoRecovery(found)
        time.sleep(interval)


class Fleet:
    def __init__(self, lab, machines, ledger):
        self.lab = lab
        self.kubectl = LabCluster(lab).kubectl
        self.ledger = ledger
        self.server, *self.boards = machines
        self.api = lab.api()
        self._own_entries = []
        self._numbers = itertools.count(1)

    def create(self, manifest):
        self.api.json("POST", COLLECTIONS[manifest["kind"]], manifest)
        self._own_entries.append(Entry(time.monotonic(), "created", checker.name_of(manifest)))

    def start_job(self, board=None):
        name = f"job-{next(self._numbers)}"
        self.create(workloads.job(self.ledger, name, board and board.name))
        return name

    def write(self):
        """Try to create a ConfigMap. If the server acknowledges it, it must still exist at the end."""
        with suppress(UpError):
            self.create(
                workloads.manifest("v1", "ConfigMap", f"c{next(self._numbers)}", data={"a": "x" * 9000})
            )

    def cut_power(self, machine):
        self.lab.cut_power(machine.name)
        self._own_entries.append(Entry(time.monotonic(), "power cut", node=machine.name))

    def wait_for_entry(self, event, subject="", *, since=0.0):
        def matches(entry):
            return entry.event == event and entry.subject.startswith(subject) and entry.time > since

        wait_until_none(
            lambda: (
                ""
                if any(map(matches, checker.read_ledger(self.ledger)))
                else f"the ledger has no {event!r} entry for {subject!r}"
            )
        )

    def objects(self):
        return [
            {**item, "kind": kind}
            for kind, path in COLLECTIONS.items()
            for item in self.api.json("GET", path)["items"]
        ]

    def recover(self):
        """Wait until the cluster has recovered.

        Every node must run a new Job, all objects must be Ready, an operator must be the leader, and the
        clients must get responses.
        """
        wait_until_none(lambda: "" if self.api.ready() else "the API is not ready")
        for board in self.boards:
            self.start_job(board)
        wait_until_none(lambda: list(checker.not_ready(Evidence(objects=self.objects()))))
        now = time.monotonic()
        for event in ("leads", "answered", "stored"):
            self.wait_for_entry(event, since=now)

    def evidence(self):
        # Collect in this order, so that changes during the collection do not look like violations.
        node_resources = {
            f"{board.name}: {resource}": resource
            for board in self.boards
            for resource in self._node_resources(board)
        }
        objects = self.objects()
        ledger = [*checker.read_ledger(self.ledger), *self._own_entries]
        files = [file for board in self.boards for file in board.disk.glob("agent/storage/*/rows")]
        rows = frozenset(row for file in files for row in file.read_text().split())
        return Evidence(ledger=ledger, objects=objects, rows=rows, node_resources=node_resources)

    def wake_podman(self, board):
        """Send a request that starts a node's podman service, and return the error, or "" if it succeeds."""
        result = self.lab.run(board.name, [*PODMAN, "ps"])
        return f"podman has not restarted: {result.stderr}" if result.returncode else ""

    def _node_resources(self, board):
        """Yield the node's pod folders, volumes, logs, containers and unused podman storage."""
        for pattern in ("pods/*", "storage/*"):
            yield from map(str, (board.disk / "agent").glob(pattern))
        yield from map(str, board.pod_logs.glob("default_*"))
        known = set()
        for each in json.loads(self.lab.run(board.name, [*PODMAN, "ps", "--all", "--format", "json"]).stdout):
            known.add(each["Id"])
            yield f"container {each['Names'][0]} of {each['Labels']['edgekube.io/pod-uid']}"
        # Podman 5 lists containers with a volatile layer in volatile-containers.json.
        records = self._podman_index(board, "overlay-containers/*containers.json")
        images = self._podman_index(board, "overlay-images/images.json")
        yield from (f"storage of container {record['id']}" for record in records if record["id"] not in known)
        known |= {record["layer"] for record in records if record["id"] in known}
        known |= {image["layer"] for image in images}
        podman = board.disk / "agent/podman"
        for pattern in ("layers", "volumes"):
            yield from (str(path) for path in podman.glob(f"{pattern}/{'?' * 64}") if path.name not in known)
        for record in container_records(podman / "containers.log"):
            yield f"container record {record.id} of {record.labels['edgekube.io/pod-uid']}"

    def _podman_index(self, board, pattern):
        """Return the entries of the JSON files in podman's root directory that match a shell pattern."""
        script = f'for file in /run/edgekube-node/root/{pattern}; do cat "$file"; echo; done'
        lines = self.lab.run(board.name, ["sh", "-c", script]).stdout.splitlines()
        return [entry for line in lines if line for entry in json.loads(line) or ()]


def container_records(file):
    """Return the agent's records of containers. A copy is read, because loading also repairs the file."""
    if not file.exists():
        return ()
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(shutil.copy(file, folder))
        return KeyValueLog(copy, ContainerInfo).load().values.values()


@contextmanager
def running_fleet(folder, *, boards):
    """Start a server, the nodes and the workloads. The logs and the ledger remain in `folder`."""
    demo.place_image(folder / "images")
    images = tuple((folder / "images").iterdir())
    ledger = folder / "ledger"
    ledger.mkdir()
    (ledger / "entries").touch()
    lab = Lab(
        LabOptions(
            directory=folder / "lab",
            name=f"day-{os.getpid()}",
            port=free_port(),
            images=images,
            nodes=boards,
            disk_bytes=DISK_BYTES,
        )
    )
    with ExitStack() as stack:
        machines = [Machine(lab, name) for name in ("server1", *lab.names)]
        stack.callback(lab.down)
        lab.start(())
        for machine in machines:
            machine.power_on()
            wait_for(lab.server_paths.kubeconfig.exists, "the server writes its kubeconfig")
        lab.wait_ready(lab.names)
        fleet = Fleet(lab, machines, ledger)
        fleet.kubectl("apply", "-f", "-", stdin="\n".join(map(json.dumps, workloads.long_running(ledger))))
        yield fleet
