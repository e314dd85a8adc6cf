"""Simulates the nodes. A container's behavior follows only from its image ID, environment and files."""

import asyncio
import hashlib
import math
import time
from collections import Counter
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from edgekube.agent.app.local_volumes import volume_features
from edgekube.agent.kubelet.common.container_labels import CONTAINER_NAME, IMAGE, POD_UID
from edgekube.api.resource import Key
from edgekube.config.paths import AgentPaths
from edgekube.testing.board import STATS
from tests.support.simulated_cluster import Board
from tests.support.simulation.determinism import now
from tests.support.simulation.evidence import LASTING_OUTAGES, REACTION_SECONDS
from tests.support.simulation.images import NetworkImages
from tests.support.simulation.versions import DISCONNECTING, Behavior, Effect, Part, Run, Version

DAMAGED = Part("a-damaged-setting", Behavior(Effect.CRASH))
"""Stands for a setting that is missing, or whose content the owner never wrote."""


def received_version(app, container):
    """Return the version that a container finds in its image, its environment and its mounts."""
    values = {**container.spec.env, "image": container.info.image_id}
    for mount in container.spec.mounts:
        if mount.target in {"/config", "/secret"}:
            files = (Path(mount.source, name) for name in Version._fields)
            values |= {file.name: file.read_text() for file in files if file.exists()}
    return Version(*(app.parts.get(values.get(name), DAMAGED) for name in Version._fields))


class Node(Board):
    """A board with its current faults.

    Attributes:
        faults: The number of active faults of each name.
        restrictions: The time since which the node has had a "cordon" or a "taint".
        containers_of: The container of each run that has not ended.
        before_power_cut: The runs that the last power cut ended, and whose pods were meant to stay.
        last_disconnection: The start and the end of the last finished period without a connection.
        is_immune: Whether versions have lost their ability to disconnect the node.
    """

    def __init__(self, server, name, cidr, *, apps, registry, record, startup_seconds):
        super().__init__(server, name, cidr)
        self.key = Key("", name)
        self.public_key = hashlib.sha256(name.encode()).hexdigest()
        self.storage = self.folder / "storage"
        self.disk_images = self.folder / "disk-images"
        self.faults = Counter()
        self.restrictions = {}
        self.downloads = []
        self.containers_of = {}
        self.before_power_cut = []
        self.booted_at = 0.0
        self.last_disconnection = (-math.inf, -math.inf)
        self.clock_offset = 0.0
        self.is_immune = False
        self.is_removed = False
        self.is_unplugged = False
        self.waits_for_server = False
        self._fault_ended_at = {}
        self._broken_parts = set()
        self._blocked_at = math.inf
        self._apps = apps
        self._registry = registry
        self._record = record
        self._startup_seconds = startup_seconds
        self.machine.programs.update(serve=self._serve, probe=self._probe)

    def clock(self):
        return time.time() + self.clock_offset

    def new_runtime(self):
        runtime = super().new_runtime()
        runtime.images = NetworkImages(self, self._registry)
        return runtime

    def volume_features(self):
        return partial(volume_features, cache=self.link.cache, paths=AgentPaths(self.folder), servers=self)

    def reaches(self, other):
        return all(node.has_network and not node.faults["peer-link"] for node in (self, other))

    @property
    def has_network(self):
        is_disconnected = (self.faults["app"] or self.faults["app-until-reboot"]) and not self.is_immune
        return not (self.faults["power"] or self.faults["link"] or self.faults["flap"] or is_disconnected)

    @property
    def is_reachable(self):
        return self.has_network and not self.faults["server-link"] and self.cluster.is_up

    @property
    def reachable_at(self):
        """The last time at which the node may have been connected to the server."""
        return min(now(), self._blocked_at)

    @property
    def has_had_fault(self):
        return bool(self.faults)

    def last_fault(self, *names):
        """Return the last time at which one of these faults was active."""
        return max(
            now() if self.faults[name] else self._fault_ended_at.get(name, -math.inf) for name in names
        )

    def begin_fault(self, name):
        self.faults[name] += 1
        self.apply_faults()

    def end_fault(self, name):
        self.faults[name] -= 1
        self._fault_ended_at[name] = now()
        self.apply_faults()

    @contextmanager
    def fault(self, name):
        self.begin_fault(name)
        try:
            yield
        finally:
            self.end_fault(name)

    def apply_faults(self):
        if self.has_network and not self.faults["server-link"]:
            self.cluster.broker.unblock(self.name)
            if self._blocked_at < math.inf:
                self.last_disconnection = (self._blocked_at, now())
            self._blocked_at = math.inf
        else:
            self.cluster.broker.block(self.name)
            self._blocked_at = self.reachable_at
        free = 0.1 if self.faults["low-disk"] else 0.6
        free = 0.01 if self.faults["full-disk"] else free
        self.hardware.set_stats(disk_available=int(STATS.disk_capacity * free))

    def make_immune(self):
        self.is_immune = True
        self.apply_faults()
        for run in self.containers_of:
            run.is_cured = run.is_serving and not run.is_working

    async def power_off(self):
        self.begin_fault("power")
        self.before_power_cut = [
            run
            for app in self._apps.values()
            for run in app.working(self.name)
            if run.pod_uid in app.bound_pods(self.name)
        ]
        await self.stop()
        self.machine.power_off()

    def power_on(self):
        while self.faults["app-until-reboot"]:
            self.end_fault("app-until-reboot")
        self.booted_at = now()
        self.hardware.set_facts(boot_id=f"boot-{now():.3f}")
        self.end_fault("power")
        self.start()

    async def _serve(self, process, _arguments, _channel):
        """Run the main process of a container."""
        container = next(each for each in self.machine.containers.values() if each.process is process)
        labels = container.info.labels
        app = self._apps[labels[CONTAINER_NAME]]
        run = Run(
            node=self.name,
            pod_uid=labels[POD_UID],
            image_name=labels[IMAGE],
            version=received_version(app, container),
            previous=next((each for each in reversed(app.runs) if each.node == self.name), None),
            started_at=now(),
        )
        app.runs.append(run)
        self.containers_of[run] = container
        title = f"{self.name}: {app.name}/{run.pod_uid[:4]}"
        self._record(f"{title} starts {run.version}")
        process.traps["SIGTERM"] = "sleep 1; exit 0"
        try:
            with app.ledger.writing(self, run, mounts=container.spec.mounts):
                await self._work(run)
                self._record(f"{title} {run.culprit.behavior.effect}")
                await self._misbehave(run.culprit.behavior.effect)
        except asyncio.CancelledError:
            run.was_stopped = not self.faults["power"]
            if run.was_stopped:
                self._record(f"{title} is stopped")
            raise
        finally:
            run.ended_at = now()
            run.ended_in_outage = self.last_fault(*LASTING_OUTAGES) == now()
            run.ended_on_full_disk = self.last_fault("full-disk") > now() - REACTION_SECONDS
            del self.containers_of[run]
        return 1

    async def _work(self, run):
        """Return when the first part of the version fails."""
        delays = {
            part: 0 if part in self._broken_parts else part.behavior.after
            for part in run.version
            if part.behavior.affects(self.name)
        }
        if not delays:
            await asyncio.Future()
        part = min(delays, key=delays.get)
        startup = 0 if part.behavior.effect is Effect.UNREADY else self._startup_seconds
        if seconds := delays[part] + startup:
            await asyncio.sleep(seconds)
        if self.is_immune and part.behavior.effect in DISCONNECTING:
            await asyncio.Future()
        run.culprit = part
        run.failed_at = now()
        if part.behavior.effect is not Effect.CRASH_REPEATEDLY:
            self._broken_parts.add(part)

    async def _misbehave(self, effect):
        """Apply an effect, and return if the process exits."""
        match effect:
            case Effect.UNREADY:
                await asyncio.Future()
            case Effect.DISCONNECT:
                with self.fault("app"):
                    await asyncio.Future()
            case Effect.DISCONNECT_UNTIL_REBOOT:
                self.begin_fault("app-until-reboot")
                await asyncio.Future()

    async def _probe(self, process, _arguments, _channel):
        for run, container in self.containers_of.items():
            if container.process.context.hostname == process.context.hostname and run.is_serving:
                return 0
        return 1
