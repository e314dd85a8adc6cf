"""Defines what the cluster is doing when the power fails."""

import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

from edgekube.api.edge.backups import KEY_PATH, SERVER_BACKUP_PATH
from edgekube.config.paths import AgentPaths
from edgekube.lab.lab import PROGRAM
from tests.system.outages.chaos.fleet import NoRecovery, wait_until_none
from tests.system.outages.power_cuts.cluster import (
    NEW_NODE,
    NODE,
    RECOVERY_TIMEOUT_SECONDS,
    SERVER,
    wait_until_fine,
)
from tests.system.outages.power_cuts.images import build_image, push_image

WRITER_COUNT = 4
WRITES_PER_WRITER = 20
KEYS_PER_WRITER = 5


class Activity:
    """One round of an activity. The methods are called in the order in which they are defined here."""

    name = ""
    machine_choices = ()
    """The sets of machines that can lose power together. One set is chosen at random."""

    def __init__(self, cluster, rng):
        self.cluster = cluster
        self.rng = rng

    def start(self):
        """Prepare the activity, and return as soon as it has begun."""
        raise NotImplementedError

    def has_ended(self):
        raise NotImplementedError

    def after_cut(self):
        """Run while the machines have no power."""

    def after_boot(self):
        """Check the result once the API is ready, and update what the cluster must contain."""

    def clean_up(self):
        """Run after the cluster has recovered."""


NODE_CUTS = ((NODE,), (NODE,), (SERVER, NODE))
# If only the server loses power, the node needs up to 20 seconds to notice. That case is therefore rarer.
SERVER_CUTS = ((SERVER,), *[(SERVER, NODE)] * 3)


class PodStart(Activity):
    """Starts a pod with an image that the node has, while an old pod is deleted."""

    name = "pod-start"
    machine_choices = NODE_CUTS

    def start(self):
        self._start_pod(self.cluster.base_image)

    def has_ended(self):
        return self.cluster.has_started(self._pod)

    def _start_pod(self, image):
        self.cluster.delete_old_pods()
        self._pod = self.cluster.create_pod(image)


class Pull(PodStart):
    """Pulls a new image. The activity ends when a container runs that image."""

    name = "pull"

    def start(self):
        image = build_image(self.cluster.folder, self.cluster.unique_name("pulled"), self.rng)
        push_image(self.cluster.registry, image)
        image.archive.unlink()
        self._start_pod(image)


class Command(Activity):
    """Runs an `edgekube` command. Its result must survive if the command has reported success."""

    def has_ended(self):
        if self._process.poll():
            raise NoRecovery(f"{self._process.args} failed before the power cut. See commands.log")
        return self._process.returncode == 0

    def after_cut(self):
        self._is_acknowledged = self._process.wait() == 0


class Import(PodStart):
    """Imports an image that the registry does not have. The activity ends when a container runs it."""

    name = "import"

    def start(self):
        image = build_image(self.cluster.folder, self.cluster.unique_name("imported"), self.rng)
        folder = self.cluster.lab.disk(NODE).folder / "agent/images"
        script = 'mkdir -p "$2" && cd "$2" && cp "$1" .part && sync .part && mv .part "$3.tar" && sync -f .'
        arguments = (str(image.archive), str(folder), self.cluster.unique_name("archive"))
        self.cluster.lab.run(NODE, ["sh", "-c", script, "sh", *arguments]).check_returncode()
        image.archive.unlink()
        self._start_pod(image)


class Writes(Activity):
    """Creates, updates and deletes ConfigMaps from several clients at once."""

    name = "writes"
    machine_choices = SERVER_CUTS

    def start(self):
        self._pool = ThreadPoolExecutor(WRITER_COUNT)
        self._writers = [self._pool.submit(self._write, self._plan(writer)) for writer in range(WRITER_COUNT)]

    def has_ended(self):
        return all(writer.done() for writer in self._writers)

    def after_cut(self):
        self._pool.shutdown()
        for writer in self._writers:
            writer.result()

    def _plan(self, writer):
        return [
            (
                f"key-{writer}-{self.rng.randrange(KEYS_PER_WRITER)}",
                None if self.rng.random() < 0.2 else self.cluster.unique_name("value"),
            )
            for _ in range(WRITES_PER_WRITER)
        ]

    def _write(self, writes):
        for name, value in writes:
            if not self.cluster.write(name, value):
                return


class Snapshot(Command):
    """Saves a snapshot to the server's disk. It and the newest scheduled snapshot must be restorable."""

    name = "snapshot"
    machine_choices = SERVER_CUTS

    def start(self):
        lab = self.cluster.lab
        self._file = lab.disk(SERVER).folder / self.cluster.unique_name("saved")
        # The server's own port is the one that is reachable on its machine.
        kubeconfig = self.cluster.folder / "kubeconfig"
        kubeconfig.write_text(
            lab.server_paths.kubeconfig.read_text().replace(f":{lab.options.port}", ":6443")
        )
        self._process = self.cluster.start_command(
            SERVER, "--kubeconfig", kubeconfig, "backup", "export", self._file
        )

    def after_cut(self):
        super().after_cut()
        if self._is_acknowledged and not self._file.exists():
            raise NoRecovery(f"the saved snapshot {self._file} is missing")
        scheduled = sorted(self.cluster.lab.server_paths.snapshots.glob("snapshot-*"))
        self._scratch = self.cluster.folder / "scratch"
        self._scratch.mkdir()
        self._copies = [
            shutil.copy(file, self._scratch) for file in (self._file, *scheduled[-1:]) if file.exists()
        ]

    def after_boot(self):
        key = self._scratch / "key"
        key.write_bytes(self.cluster.api.call("GET", KEY_PATH))
        for file in self._copies:
            command = [
                *PROGRAM,
                "backup",
                "restore",
                file,
                "--key-file",
                key,
                "--data-dir",
                f"{file}.restored",
            ]
            result = subprocess.run(command, capture_output=True, text=True, check=False)
            if result.returncode:
                raise NoRecovery(f"{file} cannot be restored: {result.stderr}")
        shutil.rmtree(self._scratch)


class Restore(Command):
    """Restores a snapshot. An interrupted restore must leave either the old or the restored state."""

    name = "restore"
    machine_choices = SERVER_CUTS

    def start(self):
        cluster = self.cluster
        names = ("restored-1", "restored-2")
        assert all(cluster.write(name, cluster.unique_name("saved")) for name in names)
        self._saved = cluster.stored_values()
        file = cluster.folder / "snapshot"
        file.write_bytes(cluster.api.call("GET", SERVER_BACKUP_PATH))
        assert all(cluster.write(name, cluster.unique_name("later")) for name in names)
        # A restore requires a machine on which the server is stopped.
        cluster.cut_power(SERVER)
        cluster.lab.programs[SERVER] = ("sh", "-c", "exec sleep infinity")
        cluster.lab.power(SERVER, "on")
        del cluster.lab.programs[SERVER]
        data_dir = cluster.lab.server_paths.root
        self._process = cluster.start_command(SERVER, "backup", "restore", file, "--data-dir", data_dir)

    def after_boot(self):
        if self._is_acknowledged or self.cluster.stored_values() == self._saved:
            self.cluster.allowed_values = {name: {value} for name, value in self._saved.items()}


class Join(Activity):
    """Joins a node with an empty disk. The activity lasts from the node's first key to its membership."""

    name = "join"
    machine_choices = ((NEW_NODE,), (NEW_NODE,), (SERVER, NODE), (SERVER, NODE, NEW_NODE))

    def start(self):
        lab = self.cluster.lab
        self._paths = AgentPaths(lab.disk(NEW_NODE).folder / "agent")
        # The name of a removed node would need an approval. The last of two equal options applies.
        self._node_name = self.cluster.unique_name("new-node")
        lab.programs[NEW_NODE] = ("sh", "-c", f'exec "$@" --node-name={self._node_name}', "sh", *PROGRAM)
        lab.power(NEW_NODE, "on")
        wait_until_none(
            lambda: "" if any(self._paths.key.parent.glob("*.key")) else "the new node has no key",
            seconds=RECOVERY_TIMEOUT_SECONDS,
            interval=0.002,
        )

    def has_ended(self):
        return self._paths.membership.exists()

    def after_boot(self):
        cluster = self.cluster
        wait_until_fine(
            lambda: "" if cluster.api.node_ready(self._node_name) else "the new node is not Ready"
        )
        self._pod = cluster.create_pod(cluster.base_image, machine=NEW_NODE, node_name=self._node_name)

    def clean_up(self):
        if not self._paths.key_serial.exists():
            raise NoRecovery("the node has no record of the board that created its key")
        self.cluster.cut_power(NEW_NODE)
        self.cluster.lab.disk(NEW_NODE).delete()
        self.cluster.delete_pod(self._pod, grace_seconds=0)
        self.cluster.api.call("DELETE", f"/api/v1/nodes/{self._node_name}")


ACTIVITIES = (Pull, Import, PodStart, Writes, Snapshot, Restore, Join)
