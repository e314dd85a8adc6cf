"""Keeps the copies, the stamp and the pods of a workload in line with its ConfigMaps and Secrets."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Generic, NamedTuple, TypeVar

from msgspec.structs import replace

from edgekube.api.edge import stamp
from edgekube.api.edge.pod_config import CONFIG_ANNOTATION, ConfigObject, PodConfig, config_of
from edgekube.api.edge.pod_rollouts import IN_PLACE_ANNOTATION
from edgekube.api.edge.pushed_images import PushedImage, pod_spec_images
from edgekube.api.edge.stamp import (
    Contents,
    Record,
    contents_of,
    record_of,
    source_of,
)
from edgekube.api.errors import Conflict, NotFound, StatusError, is_namespace_terminating
from edgekube.api.helpers.pod_references import config_uses, pod_configs
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS, StagedRollout, StagedRolloutStatus
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.resource import AnyResource, Key, key_of
from edgekube.api.types import apps_v1, core_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter, guarded_patch, metadata_patch
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import owner_keys
from edgekube.server.controllers.pods import is_active
from edgekube.server.controllers.rollouts.contents.copies import Copies, CopyRef, CopyStore
from edgekube.server.controllers.rollouts.contents.originals import (
    Originals,
    copied_uses,
    overridden,
    rotates_at_once,
    scopes_of,
)
from edgekube.server.controllers.rollouts.contents.plan import ObservedContents, Plan, plan
from edgekube.server.controllers.rollouts.contents.pushes import newest_pushes, push_entry
from edgekube.server.controllers.rollouts.contents.revisions import NEXT, History, RevisionContents
from edgekube.server.controllers.rollouts.workload import Owner, Workload, policy_name
from edgekube.server.controllers.template_hash import is_same_template

QUIET_SECONDS = 3.0
"""The time without changes after which a revision is created, so that a release gives only one."""
RELEASE_SECONDS = 30.0
"""The longest time within which changes count as parts of one release."""
RETRY_SECONDS = 15.0
MAX_POD_PATCHES = 50
"""The number of pods that one reconcile patches. Their changes trigger the next reconcile."""
_WORKLOADS: dict[str, AnyResource] = {
    "DaemonSet": apps.DAEMON_SETS,
    "Deployment": apps.DEPLOYMENTS,
    "StatefulSet": apps.STATEFUL_SETS,
}

W = TypeVar("W", bound=Owner)


@dataclass(frozen=True, slots=True, kw_only=True)
class Prepared(Generic[W]):
    """A workload as its controller must treat it."""

    owner: W
    is_held: bool = False
    """Whether the latest change must not become a revision yet.

    `owner` then has its previous generation, and the template of the newest revision if there is one.
    """
    contents: RevisionContents | None = None
    requeue_after: float | None = None

    def pod(self, pod: core_v1.Pod) -> core_v1.Pod:
        """Give a new pod the contents of its revision, if the workload has a policy."""
        return self.contents.pod(pod) if self.contents else pod

    def describe(self, workload: Workload) -> Workload:
        """Add the contents of its revisions to the description of the workload, if it has a policy."""
        return self.contents.describe(workload) if self.contents else workload


@dataclass(slots=True)
class _Memory:
    copies: Copies
    change: object = None
    """The change that waits for `QUIET_SECONDS`."""
    first_changed_at: float = 0.0
    last_changed_at: float = 0.0
    started_nodes: set[str] = field(default_factory=set)
    """The nodes that have run a pod, including those that the stored status does not list at the moment."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Replaced:
    """The previous versions of the objects that have just changed under a workload without a policy."""

    until: float
    generation: int
    objects: dict[str, ConfigObject] = field(default_factory=dict)


class _Outcome(NamedTuple):
    wait_seconds: float | None = None
    """The time for which the latest change is held, or None if it is not."""
    obstacle: str = ""
    drift: str = ""


class ContentKeeper:
    """Maintains the contents of the revisions of one kind of workload."""

    def __init__(self, context: ControllerContext, kind: str) -> None:
        informers = context.informers
        self._kind = kind
        self._originals = Originals(informers)
        self._store = CopyStore(context)
        self._users = informers.index(_WORKLOADS[kind], used_sources)
        self._pushed = informers.of(PUSHED_IMAGES)
        self._nodes = informers.of(core.NODES)
        self._owners = ObjectWriter[Any](context.client, informers.of(_WORKLOADS[kind]))
        self._pods = ObjectWriter(context.client, informers.of(core.PODS))
        self._rollouts = ObjectWriter(context.client, informers.of(STAGED_ROLLOUTS))
        self._events = context.events.recorder("rollout-controller")
        self._tick = context.tick
        self._memories: dict[Key, _Memory] = {}
        self._replaced: dict[str, _Replaced] = {}

    def watch(self, controller: Controller[Key]) -> None:
        """Make a workload's controller reconcile when an original or a copy changes."""
        for cache in self._store.caches.values():
            controller.watch(cache, self._affected_by, size=lambda _key: len(self._nodes))
            cache.subscribe(self._note_replaced)
        controller.watch(self._pushed, self._users_of_push)

    def concerns(self, owner: Owner) -> bool:
        """Return whether a workload has a policy, or anything that a removed policy has left behind."""
        return bool(
            policy_name(owner) or contents_of(owner.spec.template) or self._store.held_by(owner.metadata.uid)
        )

    def missing_original(self, owner: Owner) -> str:
        """Name an object or a key that the new pods of a workload without a policy lack, or return ""."""
        return self._originals.missing(owner.metadata.namespace, owner.spec.template.spec)

    def forget(self, key: Key) -> None:
        """Free the memory of a workload that no longer exists."""
        self._memories.pop(key, None)

    async def prepare(
        self, owner: W, history: History, *, rollout: StagedRollout, kept: Collection[str]
    ) -> Prepared[W]:
        """Stamp a workload that has a policy. `kept` lists the revisions that a node may return to."""
        copies = self._memory(owner).copies
        record = record_of(rollout)
        revisions = {*kept, *map(history.revision_of, history.pods), history.find(owner.spec.template)}
        in_use = revisions & history.templates.keys()
        try:
            await copies.adopt(_needed(history, record))
            specs = [history.templates[each].spec for each in in_use]
            await copies.rotate(self._originals, current=owner.spec.template.spec, in_use=specs)
            await copies.repair()
            record = await self._supplemented(owner, history, record=record, in_use=in_use)
            planned = await self._plan(owner, history, record=record, in_use=in_use, status=rollout.status)
            outcome = self._judge(owner, history, planned=planned)
            if outcome.wait_seconds is None:
                owner = await self._stamp(owner, planned.stamp)
                record = planned.record
            rollout = await self._store_record(rollout, record)
            await copies.keep_only(_needed(history, record) | _refs(planned.stamp))
        except StatusError as error:
            if isinstance(error, Conflict | NotFound) or is_namespace_terminating(error):
                raise
            # The workload's controller must keep the pods of the existing revisions running.
            outcome = _Outcome(RETRY_SECONDS, f"The configuration cannot be stored in a revision: {error}")
            record = record_of(rollout)
        is_held = outcome.wait_seconds is not None
        visible = _before_change(owner, history) if is_held else owner
        contents = self._contents(visible, history, record=record)
        pods = (pod for pod in history.pods if history.revision_of(pod) in history.templates)
        refusal = await self._configure((pod, contents.config_for(pod)) for pod in pods)
        await self._report(owner, rollout, outcome=outcome._replace(obstacle=outcome.obstacle or refusal))
        delay = outcome.wait_seconds or (RETRY_SECONDS if refusal else None)
        return Prepared(owner=visible, is_held=is_held, contents=contents, requeue_after=delay)

    async def release(self, owner: W, history: History) -> Prepared[W]:
        """Return a workload without a policy to its originals. Outdated pods keep their copies to the end."""
        owner = await self._stamp(owner, {})
        current = {
            revision
            for revision, template in history.templates.items()
            if is_same_template(stamp.stamped(template, {}), owner.spec.template)
        }
        pods = (
            pod
            for pod in history.pods
            if history.revision_of(pod) in current and not self._has_overrides(pod)
        )
        await self._configure((pod, replace(config_of(pod), copies={})) for pod in pods)
        self.forget(key_of(owner))
        copies = Copies(self._store, owner)
        await copies.keep_only(_used_by(filter(is_active, history.pods)))
        await copies.rotate(
            self._originals, current=owner.spec.template.spec, in_use=[pod.spec for pod in history.pods]
        )
        return Prepared(owner=owner, requeue_after=RETRY_SECONDS if copies.known else None)

    def _has_overrides(self, pod: core_v1.Pod) -> bool:
        """Return whether a pod has values that the shared originals cannot provide."""
        return any(
            len(ids) > 1 or (ids and self._originals.find(pod.metadata.namespace, source) is None)
            for source, ids in config_of(pod).copies.items()
        )

    def _memory(self, owner: Owner) -> _Memory:
        memory = self._memories.get(key_of(owner))
        if memory is None or memory.copies.owner.metadata.uid != owner.metadata.uid:
            memory = self._memories[key_of(owner)] = _Memory(Copies(self._store, owner))
        return memory

    def _affected_by(self, obj: ConfigObject) -> Iterable[Key]:
        source = Key(obj.metadata.namespace, f"{obj.kind}/{obj.metadata.name}")
        sources = {source, *overridden(obj)}
        yield from owner_keys(obj, self._kind)
        yield from (key_of(owner) for each in sources for owner in self._users.of(each))
        if rotates_at_once(obj):
            # Only an older revision may still use the Secret.
            yield from (key for key in self._memories if key.namespace == source.namespace)

    def _users_of_push(self, pushed: PushedImage) -> Iterable[Key]:
        source = Key(pushed.metadata.namespace, push_entry(pushed.spec.image))
        return [key_of(owner) for owner in self._users.of(source) if policy_name(owner)]

    def _note_replaced(self, old: ConfigObject | None, _new: ConfigObject | None) -> None:
        """Remember what the pods have started with, because a release may add the policy a moment later."""
        now = self._tick()
        self._replaced = {uid: each for uid, each in self._replaced.items() if now < each.until}
        if old is None:
            return
        source = f"{old.kind}/{old.metadata.name}"
        for owner in self._users.of(Key(old.metadata.namespace, source)):
            if key_of(owner) not in self._memories:
                empty = _Replaced(until=now + RELEASE_SECONDS, generation=owner.metadata.generation or 0)
                self._replaced.setdefault(owner.metadata.uid, empty).objects.setdefault(source, old)

    def _just_replaced(self, owner: Owner) -> Mapping[str, ConfigObject]:
        found = self._replaced.get(owner.metadata.uid)
        if found is None or self._tick() >= found.until:
            return {}
        # After a further change of the workload, its pods may have restarted with the new values.
        return found.objects if (owner.metadata.generation or 0) <= found.generation + 1 else {}

    async def _capture(
        self, owner: Owner, spec: core_v1.PodSpec, *, seen: Contents, known: Contents | None = None
    ) -> dict[str, str]:
        """Copy the originals of a pod template, and return the resulting contents.

        Args:
            seen: The copies to prefer among those that have the same values.
            known: The contents of an existing revision. The result then has only the entries that it lacks.
        """
        copies = self._memory(owner).copies
        namespace = owner.metadata.namespace
        with_overrides = known is None and isinstance(owner, apps_v1.DaemonSet)
        found = self._originals.used_by(namespace, spec, with_overrides=with_overrides)
        if known is not None:
            # Pods may run on overrides alone. A shared object that appears later is then a change.
            sources = set(map(source_of, known))
            found = {
                entry: obj
                for entry, obj in {**found, **self._just_replaced(owner)}.items()
                if entry not in sources
            }
            for entry, copy_id in known.items():
                is_lost = (
                    copy_id and stamp.is_config(entry) and (source_of(entry), copy_id) not in copies.known
                )
                if is_lost and (original := self._originals.find(namespace, entry)):
                    found[entry] = original
        pushes = newest_pushes(namespace, spec, pushed=self._pushed)
        added = {entry: digest for entry, digest in pushes.items() if entry not in (known or ())}
        return added | {
            entry: await copies.ensure(entry, obj, preferred=seen.get(entry, "")) if obj else ""
            for entry, obj in found.items()
        }

    async def _supplemented(
        self, owner: Owner, history: History, *, record: Record, in_use: Iterable[str]
    ) -> Record:
        """Complete the revisions that predate the policy or one of their objects, or have lost a copy."""
        supplements = {key: each for key, each in record.supplements.items() if key in history.templates}
        for revision in sorted(in_use):
            template = history.templates[revision]
            known = {**contents_of(template), **supplements.get(revision, {})}
            if added := await self._capture(owner, template.spec, seen=record.seen or {}, known=known):
                supplements[revision] = supplements.get(revision, {}) | added
        return replace(record, supplements=supplements)

    async def _plan(
        self,
        owner: Owner,
        history: History,
        *,
        record: Record,
        in_use: Collection[str],
        status: StagedRolloutStatus,
    ) -> Plan:
        template = owner.spec.template
        memory = self._memory(owner)
        copies = memory.copies.known
        revision = history.find(template)
        seen = record.seen or {}
        live = await self._capture(owner, template.spec, seen=seen)
        last = {**seen, **contents_of(template), **record.supplements.get(revision, {})}
        # A required object that is deleted keeps its last values.
        for use in copied_uses(owner.metadata.namespace, template.spec):
            if (use.source, last.get(use.source)) in copies:
                live.setdefault(use.source, last[use.source])
        # So does a push, because a registry may have an unrelated image with the same name.
        live |= {
            entry: last.get(entry, "")
            for entry, value in live.items()
            if not (value or stamp.is_config(entry))
        }
        stored = (node.name for node in status.nodes if node.has_run)
        names = memory.started_nodes.union(stored, status.absent_nodes, _started_nodes(history))
        nodes = [node for name in names if (node := self._nodes.get(Key("", name)))]
        memory.started_nodes = {node.metadata.name for node in nodes}
        observed = ObservedContents(
            stamp=contents_of(template),
            revision=revision,
            unstamped_revision=history.find(stamp.stamped(template, {})),
            stable_revision=status.stable_revision,
            revisions_in_use=in_use,
            live=live,
            record=record,
            copies=copies,
            running_scopes={scope for node in nodes for scope in scopes_of(node)},
        )
        return plan(observed)

    def _judge(self, owner: Owner, history: History, *, planned: Plan) -> _Outcome:
        """Decide whether a planned stamp must wait, and find what the owner must know about it."""
        memory = self._memory(owner)
        namespace = owner.metadata.namespace
        template = stamp.stamped(owner.spec.template, planned.stamp)
        revision = history.find(template)
        uses = copied_uses(namespace, template.spec)
        is_change = revision == NEXT or planned.stamp != contents_of(owner.spec.template)
        if not is_change:
            memory.change = None
        elif uses and (seconds := self._seconds_until_quiet(memory, template)) > 0:
            return _Outcome(seconds)
        contents = self._contents(_with_template(owner, template), history, record=planned.record)
        started = _started_nodes(history)
        missing = {node: text for node in started if (text := contents.missing(revision, node))}
        for node, text in missing.items():
            # A node that already lacks its values must not delay the updates of the others.
            if len(missing) == len(started) or not contents.missing(started[node], node):
                return _Outcome(RETRY_SECONDS if is_change else None, text)
        if missing:
            return _Outcome(drift=f"{min(missing.values())} Its pod cannot be restarted or updated.")
        return _Outcome(drift=self._drift(owner, contents.of(revision), undone=planned.undone))

    def _drift(self, owner: Owner, contents: Contents, *, undone: str) -> str:
        """Describe how the contents of the current revision differ from the originals, or return ""."""
        namespace = owner.metadata.namespace
        spec = owner.spec.template.spec
        if stamp.is_config(undone):
            original = self._originals.find(namespace, undone)
            name = f"{original.kind} {original.metadata.name}" if original else undone
            return f"A change of {name} was undone only in the pods. The next update repeats it."
        for use in copied_uses(namespace, spec):
            if contents.get(use.source) and not self._originals.find(namespace, use.source):
                return f"{use.source.replace('/', ' ')} is deleted. The pods use its last values."
        pushes = newest_pushes(namespace, spec, pushed=self._pushed)
        for image in sorted(pod_spec_images(spec)):
            entry = push_entry(image)
            if contents.get(entry) and not pushes.get(entry):
                return f"The pushed image {image} is deleted. Only the nodes that have it can start a pod."
            if entry == undone:
                return f"The newest push of {image} was undone. The pods keep the earlier image."
        return ""

    def _seconds_until_quiet(self, memory: _Memory, change: object) -> float:
        now = self._tick()
        if memory.change != change:
            if memory.change is None or now > memory.last_changed_at + QUIET_SECONDS:
                memory.first_changed_at = now
            memory.change = change
            memory.last_changed_at = now
        return min(memory.last_changed_at + QUIET_SECONDS, memory.first_changed_at + RELEASE_SECONDS) - now

    def _contents(self, owner: Owner, history: History, *, record: Record) -> RevisionContents:
        copies = self._memory(owner).copies.known
        return RevisionContents(
            owner, history, supplements=record.supplements, copies=copies, find_node=self._nodes.get
        )

    async def _stamp(self, owner: W, contents: Contents) -> W:
        if contents == contents_of(owner.spec.template):
            return owner
        annotations = {stamp.STAMP_ANNOTATION: stamp.encode(contents) if contents else None}
        patch = guarded_patch(owner) | {"spec": {"template": {"metadata": {"annotations": annotations}}}}
        changed: W = await self._owners.patch(key_of(owner), patch)
        return changed

    async def _store_record(self, rollout: StagedRollout, record: Record) -> StagedRollout:
        if record == record_of(rollout):
            return rollout
        annotations = {stamp.RECORD_ANNOTATION: stamp.encode(record)}
        return await self._rollouts.patch(
            key_of(rollout), metadata_patch(rollout.metadata.uid, annotations=annotations)
        )

    async def _report(self, owner: Owner, rollout: StagedRollout, *, outcome: _Outcome) -> None:
        old = rollout.status
        status = replace(old, config_obstacle=outcome.obstacle, config_drift=outcome.drift)
        if outcome.wait_seconds is not None:
            # Clients that wait for the rollout must not mistake the previous one for it.
            status = replace(status, workload_generation=(owner.metadata.generation or 1) - 1)
        if status != old:
            status = replace(status, workload_kind=owner.kind, workload_name=owner.metadata.name)
            await self._rollouts.update_status(rollout, status)
        if outcome.obstacle not in {"", old.config_obstacle}:
            self._events.warning(owner, "UpdateRejected", outcome.obstacle)

    async def _configure(self, configs: Iterable[tuple[core_v1.Pod, PodConfig]]) -> str:
        """Patch the pods whose configuration differs, except for those that have another one on trial.

        Returns:
            The reason why the API server has refused a patch, or "".
        """
        outdated = (
            (pod, config)
            for pod, config in configs
            if config != config_of(pod)
            and is_active(pod)
            and IN_PLACE_ANNOTATION not in pod.metadata.annotations
        )
        for pod, config in islice(outdated, MAX_POD_PATCHES):
            patch = metadata_patch(pod.metadata.uid, annotations={CONFIG_ANNOTATION: config.encode()})
            try:
                await self._pods.patch(key_of(pod), patch)
            except (Conflict, NotFound):
                continue
            except StatusError as error:
                return f"Pod {pod.metadata.name} cannot get its configuration: {error}"
        return ""


def used_sources(owner: Owner) -> Iterable[Key]:
    """Return the index values of a workload, which are the sources of its pod template."""
    spec = owner.spec.template.spec
    sources = {use.source for use in config_uses(spec)}.union(map(push_entry, pod_spec_images(spec)))
    return {Key(owner.metadata.namespace, source) for source in sources}


def _started_nodes(history: History) -> dict[str, str]:
    """Return the revision of each node on which a pod has started. It can be Pending again after a reboot."""
    started = (
        pod
        for pod in filter(is_active, history.pods)
        if pod.status.phase == "Running" or any(each.container_id for each in pod.status.container_statuses)
    )
    return dict(sorted((pod.spec.node_name, history.revision_of(pod)) for pod in started))


def _with_template(owner: W, template: core_v1.PodTemplateSpec) -> W:
    return replace(owner, spec=replace(owner.spec, template=template))


def _before_change(owner: W, history: History) -> W:
    if history.templates:
        owner = _with_template(owner, list(history.templates.values())[-1])
    return replace(owner, metadata=replace(owner.metadata, generation=(owner.metadata.generation or 1) - 1))


def _refs(*contents: Contents) -> set[CopyRef]:
    entries = set[tuple[str, str]]().union(*(each.items() for each in contents))
    return {CopyRef(source_of(entry), copy_id) for entry, copy_id in entries if stamp.is_config(entry)}


def _used_by(pods: Iterable[core_v1.Pod]) -> set[CopyRef]:
    sources = (item for pod in pods for config in pod_configs(pod) for item in config.copies.items())
    return {CopyRef(source, copy_id) for source, ids in sources for copy_id in ids}


def _needed(history: History, record: Record) -> set[CopyRef]:
    stamps = map(contents_of, history.templates.values())
    return _refs(*stamps, *record.supplements.values(), record.seen or {}) | _used_by(history.pods)
