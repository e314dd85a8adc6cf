"""Applies the owner's releases of an app, and keeps the facts about it that the invariants need."""

import base64
import math
from contextlib import suppress
from dataclasses import replace

import msgspec

from edgekube.api.edge.pushed_images import pushed_image_name
from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION, rollout_name
from edgekube.api.errors import NotFound
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.edgekube_rollouts_v1 import ROLLOUT_POLICIES, STAGED_ROLLOUTS
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.kinds.storage_v1 import STORAGE_CLASSES
from edgekube.api.resource import Key
from tests.support.rollouts import KINDS
from tests.support.simulation import manifests
from tests.support.simulation.determinism import now
from tests.support.simulation.versions import DISCONNECTING, Behavior, Effect, Part, Version
from tests.support.simulation.volumes.ledger import Ledger


def _encoded(part):
    return base64.b64encode(part.content.encode()).decode()


class App:
    """One workload.

    Attributes:
        releases: What the owner has applied, oldest first.
        runs: The app's containers on all nodes, in the order in which they started.
        stable: The release of the last rollout that the server has reported as complete.
        completed: The release and the stored pod template of each such revision, oldest first.
        accepted: The parts of those releases. Their failures only need to be reported.
        rolled_back: The release of each revision that the server has rolled back and not tried again.
        promoted: The parts for which the owner has skipped the waves.
        pins: The time of each node's pin, and the release that it names.
        revived_at: When the owner last scaled the app up from zero replicas.
        complete_at: The last time at which the rollout was in the phase Complete.
        attempt_at: When the owner last did something that justifies a new first wave.
        released_at: When the owner first applied each part.
        revised_at: When the owner last changed something other than the build of a tag.
        is_published: Whether the tag, the ConfigMap and the Secrets match the last release.
        was_held: Whether the owner has ever paused or aborted a rollout, or closed its window.
        window_closed: The start and the end of the last period without a maintenance window.
        overtaken_pods: The UIDs of the pods that were already being deleted at the time of a release.
        moved_at: When something other than a rollout last had a reason to stop a pod.
    """

    def __init__(self, spec, server, registry):
        self.spec = spec
        self.name = spec.name
        self.policy = spec.policy
        self.storage = spec.storage
        self.ledger = Ledger(spec, server)
        self.resource = KINDS[spec.kind]
        self.key = Key("default", spec.name)
        self.rollout_key = Key("default", rollout_name(spec.kind, spec.name))
        self.replicas = spec.replicas
        self.parts = {}
        self.releases = []
        self.runs = []
        self.stable = manifests.Release(
            version=self.good_version("0"),
            image_name=self.image_name("latest"),
            config_name=self.name,
            secret_name=self.name,
        )
        self.released_at = dict.fromkeys(self.stable.parts, 0.0)
        self.completed = {}
        self.rolled_back = {}
        self.accepted = self.stable.parts
        self.promoted = set()
        self.pins = {}
        self.overtaken_pods = set()
        self.complete_at = 0.0
        self.revived_at = -math.inf
        self.aborted_at = -math.inf
        self.completed_revision = None
        self.attempt_at = 0.0
        self.upgraded_at = 0.0
        self.moved_at = -math.inf
        self.paused_at = math.inf
        self.is_aborted = False
        self.is_published = False
        self.was_held = False
        self.revised_at = 0.0
        self.window_closed = (-math.inf, -math.inf)
        self._server = server
        self._registry = registry

    @property
    def release(self):
        return self.releases[-1]

    @property
    def rollout(self):
        return self._server.informers.of(STAGED_ROLLOUTS).get(self.rollout_key)

    @property
    def workload(self):
        return self._server.informers.of(self.resource).get(self.key)

    def has(self, trait):
        return trait in self.spec.traits

    def selects(self, node):
        return not (self.has("avoids-first-node") and node == "n0")

    def working(self, node=None):
        return [run for run in self.runs if run.is_working and node in {None, run.node}]

    def bound_pods(self, node):
        """Return the UIDs of the pods that are bound to a node and are not being deleted."""
        return {
            pod.metadata.uid
            for pod in self._server.pods(self.name)
            if pod.spec.node_name == node
            and not pod.metadata.deletion_timestamp
            and pod.status.phase not in {"Failed", "Succeeded"}
        }

    def desired_versions(self, node=None):
        """Return the versions that satisfy the owner's last release, with the overrides of `node`.

        A cluster cannot notice a push to a registry, so any build of the tag counts. Without a policy,
        the same applies to pushed images, ConfigMaps and Secrets, because their changes restart no pod.
        """
        latest = self.release
        images = {each.version.image for each in self.releases if each.image_name == latest.image_name}
        if self.policy is None:
            ran = (run.version for run in self.runs)
            return {each for each in ran if each.image in images and each.env == latest.version.env}
        version = latest.version_on(node) if node else latest.version
        if self.has("pushed"):
            return {version}
        return {version._replace(image=each) for each in self._registry.builds_of(latest.image_name)}

    def new_part(self, field, label, behavior):
        """Return a new part. It crashes if the cluster would have no means to handle its behavior."""
        is_unsuitable = (behavior.effect is Effect.UNREADY and not self.has("probe")) or (
            behavior.effect in DISCONNECTING and self.policy is None
        )
        if is_unsuitable:
            behavior = replace(behavior, effect=Effect.CRASH)
        part = Part(f"{self.name}-{field}{label}", behavior)
        self.parts[part.image_id if field == "image" else part.content] = part
        return part

    def good_version(self, label):
        return Version(*(self.new_part(field, label, Behavior()) for field in Version._fields))

    def image_name(self, tag):
        return f"{self.name}:{tag}" if self.has("pushed") else f"registry.example/{self.name}:{tag}"

    async def install(self):
        release = self.stable
        self.releases.append(release)
        await self.publish()
        if self.storage:
            await self._server.apply(
                STORAGE_CLASSES, Key("", self.name), **manifests.storage_class(self.storage)
            )
            if self.replicas:
                await self.apply_claims()
        elif self.has("volume"):
            await self._create_volume()
        if self.policy:
            await self._server.apply(ROLLOUT_POLICIES, self.key, spec=manifests.policy_spec(self.policy))
        await self._server.create(
            self.resource,
            self.name,
            metadata={"annotations": {POLICY_ANNOTATION: self.name} if self.policy else {}},
            spec=manifests.workload_spec(self.spec, release),
        )

    async def apply_claims(self):
        for claim in self.ledger.claims:
            await self._server.apply(
                core.PERSISTENT_VOLUME_CLAIMS, claim.key, spec=manifests.claim_spec(self.spec)
            )

    async def upgrade(self, release):
        """Apply a release in Helm's order: the settings, the workload, and then the deletions."""
        old = self.release
        self._record(release)
        await self.publish()
        template = {"spec": manifests.pod_spec(self.spec, release)}
        await self._server.apply(self.resource, self.key, spec={"template": template})
        if old.config_name != release.config_name:
            await self._delete(core.CONFIG_MAPS, old.config_name)
        if old.secret_name != release.secret_name:
            await self._delete(core.SECRETS, old.secret_name)

    async def restore_template(self, release, template):
        """Return to a release by changing nothing but the pod template."""
        self._record(release)
        self.revised_at = now()
        self.is_published = False
        patch = [{"op": "replace", "path": "/spec/template", "value": msgspec.to_builtins(template)}]
        await self._server.client.patch(self.resource, self.key, patch, kind="application/json-patch+json")

    def _record(self, release):
        old = self.release
        self.releases.append(release)
        self.upgraded_at = now()
        pods = self._server.pods(self.name)
        self.overtaken_pods.update(pod.metadata.uid for pod in pods if pod.metadata.deletion_timestamp)
        # A new override is no reason to try the other parts again, unless it may repair a node that failed.
        may_repair = any(
            run.culprit in release.parts and release.version_on(run.node) != old.version_on(run.node)
            for run in self.runs
        )
        is_known = release.parts <= self.released_at.keys()
        if release != replace(old, overrides=release.overrides) or is_known or may_repair:
            self.attempt_at = now()
        if release != replace(old, version=old.version._replace(image=release.version.image)):
            self.revised_at = now()
        self.released_at = dict.fromkeys(release.parts, now()) | self.released_at

    async def publish(self):
        """Make the tag, the ConfigMap and the Secrets match the last release."""
        release = self.release
        version = release.version
        self.is_published = True
        apply = self._server.apply
        if version.image.behavior.effect is not Effect.MISSING:
            await self._push(release.image_name, version.image)
        config = {"config": version.config.content}
        await apply(core.CONFIG_MAPS, Key("default", release.config_name), data=config)
        secret = {"secret": _encoded(version.secret), "local": _encoded(version.local)}
        await apply(core.SECRETS, Key("default", release.secret_name), data=secret)
        for scope, part in release.overrides.items():
            kind = "site" if scope.startswith("site") else "node"
            annotations = {"edgekube.io/overrides": release.secret_name, f"edgekube.io/for-{kind}": scope}
            key = Key("default", f"{self.name}-{scope}")
            await apply(
                core.SECRETS, key, metadata={"annotations": annotations}, data={"local": _encoded(part)}
            )
        for scope in {scope for each in self.releases for scope in each.overrides} - release.overrides.keys():
            await self._delete(core.SECRETS, f"{self.name}-{scope}")

    async def _delete(self, resource, name):
        with suppress(NotFound):
            await self._server.client.delete(resource, Key("default", name))

    async def _push(self, name, image):
        if self.has("pushed"):
            spec = {"image": name, "digest": f"sha256:{image.image_id}", "platforms": ["linux/arm64"]}
            await self._server.apply(PUSHED_IMAGES, Key("default", pushed_image_name(name)), spec=spec)
        else:
            self._registry.push(name, image)

    async def _create_volume(self):
        mode = "ReadWriteMany" if self.has("shared-volume") else "ReadWriteOncePod"
        common = {"accessModes": [mode], "storageClassName": "manual"}
        size = {"storage": "1Gi"}
        folder = self._server.folder / f"{self.name}-data"
        folder.mkdir()
        volume = {**common, "capacity": size, "hostPath": {"path": str(folder)}}
        await self._server.apply(core.PERSISTENT_VOLUMES, Key("", self.name), spec=volume)
        claim = {**common, "resources": {"requests": size}}
        await self._server.apply(core.PERSISTENT_VOLUME_CLAIMS, self.key, spec=claim)
