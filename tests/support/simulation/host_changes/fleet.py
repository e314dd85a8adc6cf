"""Does what `edgekube node upgrade` and `edgekube node config` do, and records what the owner expects."""

import asyncio
import hashlib
import math
import time

from msgspec.structs import replace

from edgekube.api.edge.host_changes import NAME, NAMESPACE, PACKAGE, SETTINGS, UPDATES, Change, Request
from edgekube.api.edge.pushed_images import pushed_image_name
from edgekube.api.edge.staged_rollouts import rollout_name
from edgekube.api.kinds.apps_v1 import DAEMON_SETS
from edgekube.api.kinds.edgekube_rollouts_v1 import ROLLOUT_POLICIES, STAGED_ROLLOUTS
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.kinds.scheduling_v1 import PRIORITY_CLASSES
from edgekube.api.resource import Key
from edgekube.install.host_changes import manifests
from tests.support.simulated_cluster import until
from tests.support.simulation.determinism import START_TIME, now
from tests.support.simulation.host_changes.carrier import Carrier, values_of
from tests.support.simulation.host_changes.machine import Flaw
from tests.support.simulation.scenario import require

KEY = Key(NAMESPACE, NAME)
ROLLOUT_KEY = Key(NAMESPACE, rollout_name("DaemonSet", NAME))
FINAL_PHASES = ("Complete", "RolledBack")
PATIENCE_SECONDS = 600


class Fleet:
    """The owner's changes to the machines.

    Attributes:
        submitted_at: The time of each change, by ID.
        attempts: The times of the owner's commands that justify a new attempt.
        disturbed_at: The time of the first injected fault, bad change or abort.
    """

    name = NAME

    def __init__(self, world):
        self.policy = world.scenario.host_policy
        self.machines = list(world.nodes.values())
        self.submitted_at = {}
        self.attempts = []
        self.aborted_at = -math.inf
        self.disturbed_at = math.inf
        self._world = world
        self._revisions = {}
        self._terminal = asyncio.Lock()
        for each in self.machines:
            carrier = Carrier(each)
            each.machine.programs.update(sh=carrier.run, test=carrier.probe)

    @property
    def rollout(self):
        return self._world.server.informers.of(STAGED_ROLLOUTS).get(ROLLOUT_KEY)

    @property
    def phase(self):
        """The phase of the rollout, or "" if it is unknown."""
        is_known = (
            self._world.server.is_up and self.rollout and self.rollout.status.revision in self._revisions
        )
        return self.rollout.status.phase if is_known else ""

    @property
    def stable(self):
        """The request that the server reports as stable."""
        request, _ = self._revisions.get(self.rollout.status.stable_revision, (Request(), ""))
        return request

    @property
    def is_window_closed(self):
        start, end = self.policy.closed_seconds
        return start <= now() < end

    def missing(self, machine):
        """Return the IDs of the stable changes that a machine lacks."""
        changes = [each for each in self.stable.changes if not each.nodes or machine.name in each.nodes]
        wanted = {key: value for each in changes for key, value in values_of(each).items()}
        updates = [each.id for each in changes if each.kind == UPDATES]
        return [
            *(value for key, value in wanted.items() if machine.installed.get(key) != value),
            *(each for each in updates if machine.patched_at < self.submitted_at[each]),
        ]

    def surplus(self, machine):
        """Return the IDs of a machine's changes that are not stable."""
        return sorted(set(machine.installed.values()) - {each.id for each in self.stable.changes})

    def differences(self):
        """Return a sentence for each machine that does not have exactly the stable changes."""
        return [
            f"{each.name} lacks {self.missing(each)}, and should not have {self.surplus(each)}."
            for each in self.machines
            if self.missing(each) or self.surplus(each)
        ]

    def disturb(self):
        self.disturbed_at = min(self.disturbed_at, now())

    async def submit(self, kind, *, flaw=Flaw.NONE, affected=(), nodes=(), keys=()):
        """Add a change as soon as the command accepts it. An empty `affected` or `nodes` means all nodes."""
        async with self._terminal:
            if not self._revisions:
                await self._create_carrier()
            deadline = now() + PATIENCE_SECONDS
            while not self._accepts_change():
                require(now() < deadline)
                await asyncio.sleep(2)
            change_id = f"{kind}{len(self.submitted_at):02}"
            settings = dict.fromkeys(keys, (change_id,)) if kind == SETTINGS else {}
            change = Change(id=change_id, kind=kind, nodes=nodes, settings=settings)
            text = f"{change_id} for {','.join(nodes) or 'all'} ({flaw} on {','.join(affected) or 'all'})"
            async with self._world.owner(f"submits {text}"):
                require(self._accepts_change())
                for each in self.machines:
                    each.flaws[change_id] = flaw if not affected or each.name in affected else Flaw.NONE
                if flaw is not Flaw.NONE:
                    self.disturb()
                await self._add(change)
            self._world.counts["host change", f"{kind} ({flaw})"] += 1

    def _accepts_change(self):
        if self.phase not in FINAL_PHASES or self.rollout.status.stable_revision not in self._revisions:
            return False
        ready = set(self._world.server.ready(NAME))
        online = {each.name for each in self.machines if each.condition()[0] == "True"}
        return bool(self.submitted_at or (ready and online <= ready))

    async def _add(self, change):
        self.submitted_at[change.id] = now()
        self.attempts.append(now())
        request, image = self._revisions[self.rollout.status.stable_revision]
        if change.kind == PACKAGE:
            image = await self._push(change.id)
        kept = (each for each in request.changes if change.nodes or not each.kind == change.kind == UPDATES)
        await self._apply(replace(request, changes=(*kept, change)), image)

    async def _create_carrier(self):
        spec = manifests.policy()["spec"] | {"soakSeconds": self.policy.soak}
        if any(self.policy.closed_seconds):
            times = (time.gmtime(START_TIME + each) for each in reversed(self.policy.closed_seconds))
            spec["maintenanceWindow"] = {"hours": "-".join(time.strftime("%H:%M", each) for each in times)}
        async with self._world.owner("creates the carrier"):
            await self._world.server.apply(PRIORITY_CLASSES, Key("", NAME), **manifests.priority_class())
            await self._world.server.apply(ROLLOUT_POLICIES, KEY, spec=spec)
            await self._apply(Request(series="series"), await self._push("series"))

    async def _apply(self, request, image):
        await self._world.server.apply(DAEMON_SETS, KEY, **manifests.daemon_set(request, image))
        await until(lambda: self.rollout and self.rollout.status.revision not in {"", *self._revisions})
        self._revisions[self.rollout.status.revision] = (request, image)

    async def _push(self, tag):
        image = f"localhost/{NAME}:{tag}"
        digest = hashlib.sha256(image.encode()).hexdigest()
        spec = {"image": image, "digest": f"sha256:{digest}", "platforms": ["linux/arm64"]}
        await self._world.server.apply(PUSHED_IMAGES, Key(NAMESPACE, pushed_image_name(image)), spec=spec)
        return image
