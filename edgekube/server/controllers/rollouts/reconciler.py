"""Runs the rollouts of one kind of workload, on behalf of that workload's controller."""

import dataclasses
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

from msgspec.structs import replace

from edgekube.api.edge.image_pins import pod_images_of
from edgekube.api.edge.pod_rollouts import UPDATE_ANNOTATION
from edgekube.api.edge.pushed_images import namespace_repository
from edgekube.api.edge.staged_rollouts import rollout_name, writes_to_host
from edgekube.api.errors import Conflict, NotFound, StatusError, is_namespace_terminating, is_not_admitted
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.edgekube_rollouts_v1 import (
    ROLLOUT_POLICIES,
    STAGED_ROLLOUTS,
    StagedRollout,
    StagedRolloutStatus,
)
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.kinds.resource_v1 import RESOURCE_CLAIM_TEMPLATES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.index import namespace_of
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.clock import format_time
from edgekube.lib.problems import Problem, Subject
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import (
    adoption_patch,
    controller_reference,
    get_controller_of,
    is_controlled_by,
    owner_keys,
)
from edgekube.server.controllers.failed_pods import MAX_DELAY_SECONDS, ReplacementBackoff
from edgekube.server.controllers.nodes.health import is_node_ready
from edgekube.server.controllers.pods import is_active
from edgekube.server.controllers.rollouts import download_first, history
from edgekube.server.controllers.rollouts.blocked_downloads import with_blocked_download
from edgekube.server.controllers.rollouts.contents.keeper import ContentKeeper, Prepared, W
from edgekube.server.controllers.rollouts.contents.pushes import newest_pushes, pushes_in
from edgekube.server.controllers.rollouts.contents.revisions import History
from edgekube.server.controllers.rollouts.download_pods import DownloadPods
from edgekube.server.controllers.rollouts.fit import nowhere
from edgekube.server.controllers.rollouts.health import PodHealth, observe_health
from edgekube.server.controllers.rollouts.images import RevisionImages, learn_digests
from edgekube.server.controllers.rollouts.members import NOT_DOWNLOADED
from edgekube.server.controllers.rollouts.observed import ObservedRollout, is_newer
from edgekube.server.controllers.rollouts.pings import NodePings
from edgekube.server.controllers.rollouts.placement import PlacementChecks
from edgekube.server.controllers.rollouts.plan import active_nodes, plan
from edgekube.server.controllers.rollouts.pod_writer import StepWriter
from edgekube.server.controllers.rollouts.recreation import (
    data_revision,
    host_revision,
    lost_nodes,
    returning_to,
    stranded_claims,
    with_inheritance,
)
from edgekube.server.controllers.rollouts.steps import REPLACEMENTS, Action, Goal, Step
from edgekube.server.controllers.rollouts.workload import (
    INTERRUPTED,
    Fit,
    Owner,
    Workload,
    policy_name,
    preferring_node,
    replicas_of,
    update_id,
)

log = logging.getLogger(__name__)

MAX_STEPS = 50
"""The number of steps that one reconcile applies. Their pod changes trigger the next reconcile."""
STATUS_INTERVAL_SECONDS = 3.0
"""The shortest time between two status writes that only report progress, which limits flash writes."""
REJECTION_RETRY_SECONDS = 15.0
NODE_CHECK_SECONDS = 30.0
"""The interval at which the next node of a waiting pod is checked, because it may go offline or fill up."""
MIN_REQUEUE_SECONDS = 0.5
"""The shortest requeue delay. Each pod has its own deadlines, and each reconcile reads all pods."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Directions:
    """The constraints under which a workload's controller creates and deletes pods."""

    held: frozenset[str] = frozenset()
    """The UIDs of the pods that must not be deleted for an update yet."""
    rollout: StagedRollout | None = None
    """The staged rollout, if there is one. The controller must then not update pods itself."""
    images: RevisionImages | None = None
    revisions: Mapping[str, str] = field(default_factory=dict)
    offline_nodes: frozenset[str] = frozenset()
    stranded_claims: frozenset[str] = frozenset()
    requeue_after: float | None = None

    def may_create(self, pod: core_v1.Pod) -> bool:
        """Return whether a new pod may be created now, as `recreation.stranded_claims` explains."""
        return self.stranded_claims.isdisjoint(key.name for key, _ in pod_claims(pod))

    def pinned(self, pod: core_v1.Pod) -> core_v1.Pod:
        """Give a new pod the image digests of its revision, if the workload has a staged rollout."""
        return self.images.pinned(pod) if self.images else pod

    def revision_for(self, node: str) -> str:
        """Return the revision that a new pod on a node gets in a staged rollout. The node may be ""."""
        assert self.rollout is not None
        status = self.rollout.status
        pin = self.rollout.spec.pins.get(node, "")
        goal = self.revisions.get(node, pin if pin in status.revisions else status.stable_revision)
        written = host_revision(status, node)
        return written if is_newer(status, written, than=goal) and not pin else goal

    def replacement(self, name: str, build: Callable[[str], core_v1.Pod]) -> core_v1.Pod:
        """Return a new pod of a Deployment or StatefulSet in a staged rollout.

        Args:
            name: The name of the pod that it replaces, or "" if there is none.
            build: Builds the pod from a revision.
        """
        assert self.rollout is not None
        status = self.rollout.status
        node = status.replacements.get(name, "")
        pod = build(self.revision_for(node))
        if name in status.returning_pods:
            return returning_to(pod, node)
        if revision := data_revision(status, pod):
            pod = build(revision)
        elif node in lost_nodes(status) and not writes_to_host(pod.spec):
            # The pod starts on another node, which the new revision might disconnect too.
            return build(self.revision_for(""))
        return preferring_node(pod, node) if node else pod

    def revisions_in_use(self) -> set[str]:
        """Return the revisions that must stay in the workload's history."""
        if self.rollout is None:
            return set()
        status = self.rollout.status
        fallbacks = (node.fallback_revision for node in status.nodes)
        return {
            status.stable_revision,
            status.previous_revision,
            *filter(None, (status.tested_revision, *fallbacks, *status.absent_nodes.values())),
            *status.data_revisions.values(),
            *self.rollout.spec.pins.values(),
        }


@dataclass(slots=True)
class _Memory:
    """The state of one workload that is kept between reconciles. Losing it only causes a delay."""

    pings: NodePings
    witness_pings: NodePings
    """These are separate from `pings`, because an early response must not confirm a soak."""
    placements: PlacementChecks
    update_id: str = ""
    activity: Sequence[tuple[str, str, str]] = ()
    """The name, state and reason of each node that was being updated at the last reconcile."""
    idle_since: float = 0.0
    health: Mapping[str, PodHealth] = field(default_factory=dict)
    download_failures: set[str] = field(default_factory=set)
    interrupted: set[str] = field(default_factory=set)
    """The UIDs of the pods whose last trial ended without a verdict, and has not been repeated yet."""
    next_status_write: float = 0.0
    refusal: str = ""
    retry_at: float = 0.0


class RolloutReconciler:
    """Downloads images ahead of updates, and runs the staged rollouts of one kind of workload."""

    def __init__(self, context: ControllerContext, kind: str) -> None:
        self._kind = kind
        self._client = context.client
        self._rollouts = context.informers.of(STAGED_ROLLOUTS)
        self._policies = context.informers.of(ROLLOUT_POLICIES)
        self._nodes = context.informers.of(core.NODES)
        self._pods = context.informers.of(core.PODS)
        self._namespaces = context.informers.of(core.NAMESPACES)
        self._pushed_images = context.informers.of(PUSHED_IMAGES)
        self._pushed = context.informers.index(PUSHED_IMAGES, namespace_of)
        self._claim_templates = context.informers.of(RESOURCE_CLAIM_TEMPLATES)
        self._problems = context.options.problems
        self._placement = context.options.placement
        self._updating = context.informers.index(core.PODS, _namespace_if_updating)
        self._writer = ObjectWriter(context.client, self._rollouts)
        self._events = context.events.recorder("rollout-controller")
        self._download_pods = DownloadPods(context, kind)
        self._clock = context.clock
        self._tick = context.tick
        self._new_pings = partial(
            NodePings, ping=context.options.ping, message_count=context.options.message_count
        )
        self._contents = ContentKeeper(context, kind)
        self._backoff = ReplacementBackoff(
            context.tick, lambda pod: pod.metadata.uid, limit=MAX_DELAY_SECONDS
        )
        self._memories: dict[Key, _Memory] = {}

    def watch(self, controller: Controller[Key]) -> None:
        """Make a workload's controller reconcile when a rollout, a policy or a node changes."""
        controller.watch(self._rollouts, lambda rollout: owner_keys(rollout, self._kind))
        self._contents.watch(controller)
        controller.wait_for(self._namespaces)
        controller.wait_for(self._pushed_images)
        controller.wait_for(self._claim_templates)
        self._download_pods.watch(controller)
        controller.watch(self._policies, lambda _policy: self._staged_keys())
        controller.watch(self._nodes, lambda _node: self._staged_keys(), size=lambda _key: len(self._nodes))

    def concerns(self, owner: Owner, *, is_outdated: bool) -> bool:
        """Return whether `reconcile` may have work for a workload. This check is cheap.

        Args:
            is_outdated: Whether the workload has a pod of an earlier revision.
        """
        return bool(
            policy_name(owner)
            or is_outdated
            or Subject(self._kind, *key_of(owner)) in self._problems
            or self._updating.count(owner.metadata.namespace)
            or self._rollouts.get(_rollout_key(owner))
        )

    def returning_nodes(self, owner: Owner) -> set[str]:
        """Return the nodes that get a new pod for a rollback, although they are cordoned or tainted."""
        status = (self._rollouts.get(_rollout_key(owner)) or StagedRollout()).status
        return {node for name, node in status.replacements.items() if name in status.returning_pods}

    def forget(self, key: Key) -> None:
        """Free the memory of a workload that no longer exists."""
        self._memories.pop(key, None)
        self._report(key, ())
        self._contents.forget(key)

    async def prepare(self, owner: W, history: Callable[[], History]) -> Prepared[W]:
        """Record a workload's configuration in its template. Call this before a revision is created."""
        if owner.metadata.deletion_timestamp or not self._contents.concerns(owner):
            return Prepared(owner=owner)
        if not policy_name(owner):
            return await self._contents.release(owner, history())
        rollout = await self._rollout_of(owner)
        kept = Directions(rollout=rollout).revisions_in_use()
        return await self._contents.prepare(owner, history(), rollout=rollout, kept=kept)

    async def reconcile(self, workload: Workload) -> Directions:
        """Advance a workload's rollout. The caller must read the workload's pods again afterward."""
        memory = self._memories.setdefault(
            key_of(workload.owner),
            _Memory(
                self._new_pings(), self._new_pings(), PlacementChecks(self._placement, self._claim_templates)
            ),
        )
        rollout = self._rollouts.get(_rollout_key(workload.owner))
        nodes = {node.metadata.name: node for node in self._nodes}
        offline = {name for name, node in nodes.items() if not is_node_ready(node)}
        workload = memory.placements.begin(workload, _unwanted(rollout) if rollout else (), offline=offline)
        if policy_name(workload.owner):
            directions = await self._stage(workload, nodes, memory=memory)
            return dataclasses.replace(directions, offline_nodes=frozenset(offline))
        return await self._download_first(workload, nodes, memory=memory)

    async def irreplaceable(self, workload: Workload | None, pods: Sequence[core_v1.Pod]) -> set[str]:
        """Check pods just before a rolling update deletes them, because their nodes may have filled up.

        Call this after `reconcile`. Later reconciles hold and report the pods that this check has found.

        Returns:
            The UIDs of the working pods whose next version can no longer start on their node.
        """
        if workload is None or not pods:
            return set()
        writer = self._download_writer(workload)
        placements = self._memories[key_of(workload.owner)].placements
        goal = Goal(revision=workload.revision, id="")
        downloading = {pod.metadata.uid for pod in pods if UPDATE_ANNOTATION in pod.metadata.annotations}
        kept = set()
        for replica in (each for each in replicas_of(workload) if each.pod.metadata.uid in downloading):
            step = Step(Action.DOWNLOAD, replica, goal)
            fit = await self._check(workload, step, writer=writer, placements=placements)
            if fit.is_refused and not fit.node:
                kept.add(replica.pod.metadata.uid)
        return kept

    def _download_writer(self, workload: Workload) -> StepWriter:
        """Return the writer for a workload without a policy, which has no trials."""
        return StepWriter(
            self._client,
            self._pods,
            workload=workload,
            ready_timeout_seconds=0,
            min_ready_seconds=0,
            timestamp=format_time(self._clock()),
        )

    def _report(self, key: Key, obstacles: Sequence[str]) -> None:
        """Raise or clear a workload's problem that no StagedRollout shows."""
        subject = Subject(self._kind, *key)
        if obstacles:
            self._problems[subject] = Problem(
                subject=subject, reason="UpdateNotApplied", message=obstacles[0]
            )
        else:
            self._problems.pop(subject, None)

    def _staged_keys(self) -> Iterable[Key]:
        return [key for rollout in self._rollouts for key in owner_keys(rollout, self._kind)]

    async def _download_first(
        self, workload: Workload, nodes: Mapping[str, core_v1.Node], *, memory: _Memory
    ) -> Directions:
        owner = workload.owner
        missing = self._contents.missing_original(owner)
        spec = owner.spec.template.spec
        pushes = pushes_in(newest_pushes(owner.metadata.namespace, spec, pushed=self._pushed_images), spec)
        workload = dataclasses.replace(
            workload, missing_config=lambda _revision, _node: missing, pushes_of=lambda _revision: pushes
        )
        planned = download_first.plan(workload, nodes)
        writer = self._download_writer(workload)
        retry = await self._apply(workload, planned.steps, writer=writer, memory=memory)
        if any(step.action is Action.DOWNLOAD for step in planned.steps):
            message = "The pods keep running until their nodes have downloaded the new images"
            self._events.normal(owner, "DownloadingFirst", message)
        for message in sorted(planned.failures - memory.download_failures):
            self._events.warning(owner, "UpdateDownloadFailed", message)
        memory.download_failures = planned.failures
        rollout = self._rollouts.get(_rollout_key(owner))
        if rollout is not None and is_controlled_by(rollout, owner):
            # The pods keep their pins, because a node that has pulled a digest does not have the tag.
            for pod in workload.pods:
                if (images := pod_images_of(pod)).fallbacks:
                    await writer.set_images(pod, replace(images, fallbacks=()))
            await self._writer.delete(rollout)
        waiting = await _rejected_pods(workload, planned, writer=writer) or await self._download_pods.sync(
            workload,
            download_first.next_recreations(workload, planned),
            writer=writer,
            placements=memory.placements,
        )
        self._report(key_of(owner), [*planned.obstacles, *filter(None, waiting.values())])
        return Directions(
            held=frozenset(planned.held.union(waiting)),
            requeue_after=_requeue_after(retry, NODE_CHECK_SECONDS if waiting else None),
        )

    async def _stage(
        self, workload: Workload, nodes: Mapping[str, core_v1.Node], *, memory: _Memory
    ) -> Directions:
        owner = workload.owner
        key = Key("", owner.metadata.namespace)
        namespace = self._namespaces.get(key) or await self._client.get(core.NAMESPACES, key)
        workload = dataclasses.replace(workload, repository=namespace_repository(namespace))
        rollout = await self._without_old_requests(await self._rollout_of(owner), workload.revision)
        policy = self._policies.get(Key(owner.metadata.namespace, policy_name(owner)))
        now = self._tick()
        if memory.update_id != (current := update_id(workload.revision, rollout.spec.attempt)):
            # The pods that terminated and the rejections of an earlier attempt must not affect this one.
            memory.update_id = current
            active = {pod.metadata.uid for pod in workload.pods if is_active(pod)}
            memory.health = {uid: health for uid, health in memory.health.items() if uid in active}
            memory.refusal = ""
            memory.retry_at = 0.0
        soak_seconds = policy.spec.soak_seconds if policy else 0
        memory.health = observe_health(
            memory.health,
            workload,
            nodes=nodes,
            soak_seconds=soak_seconds,
            now=now,
            settled_boots={
                (node.name, node.settled_boot) for node in rollout.status.nodes if node.settled_boot
            },
        )
        known = replace(rollout.status, image_digests=learn_digests(workload, rollout))
        workload = RevisionImages(workload, known).describe()
        observed = ObservedRollout(
            workload=workload,
            rollout=replace(rollout, status=known),
            policy=policy.spec if policy else None,
            nodes=nodes,
            health=memory.health,
            now=now,
            timestamp=format_time(self._clock()),
            refusal=memory.refusal,
            responded=memory.pings.responded(),
            idle_seconds=now - memory.idle_since if memory.activity else 0.0,
        )
        planned = plan(observed)
        memory.placements.reconsider(planned.recovering)
        pushed = self._pushed.of(owner.metadata.namespace)
        planned = dataclasses.replace(
            planned, status=with_blocked_download(planned.status, workload.pods, pushed=pushed)
        )
        activity = [(node.name, node.state, node.reason) for node in active_nodes(planned.status.nodes)]
        if activity != memory.activity:
            memory.activity = activity
            memory.idle_since = now
        ping_delay = memory.pings.require(planned.pings, now)
        status = with_inheritance(planned.status, workload, steps=planned.steps)
        status_delay = await self._write_status(owner, rollout, status=status, memory=memory)
        writer = StepWriter(
            self._client,
            self._pods,
            workload=workload,
            ready_timeout_seconds=observed.rules.ready_timeout_seconds,
            min_ready_seconds=observed.min_ready_seconds,
            timestamp=observed.timestamp,
        )
        recreations = [
            step
            for step in planned.steps
            if step.action is Action.RECREATE
            and observed.is_ready(step.replica.pod)
            and not step.goal.is_recovery
        ]
        waiting = await self._download_pods.sync(
            workload, recreations, writer=writer, placements=memory.placements
        )
        self._report(key_of(owner), list(filter(None, waiting.values())))
        if waiting:
            # This wait is no stall. It has its own problem, and so has a download that takes too long.
            memory.idle_since = now
        delayed, backoff_delay = self._delayed_repeats(owner, planned.steps, memory=memory)
        skipped = delayed.union(waiting)
        # A recreated pod has no trial, so it still looks ready if it has disconnected its node.
        risky = {step.replica.pod.metadata.uid for step in recreations if step.goal.is_untested} - skipped
        witness_delay = memory.witness_pings.require(planned.witnesses if risky else (), now)
        if not planned.witnesses <= memory.witness_pings.responded():
            skipped |= risky
        steps = [step for step in planned.steps if step.replica.pod.metadata.uid not in skipped]
        held = [step for step in recreations if step.replica.pod.metadata.uid in waiting]
        retry = await self._apply(workload, steps, writer=writer, memory=memory, held=held)
        images = RevisionImages(workload, status)
        for pod, pinned in islice(images.changes(), MAX_STEPS):
            await writer.set_images(pod, pinned)
        return Directions(
            images=images,
            rollout=replace(rollout, status=status),
            revisions=planned.revisions,
            stranded_claims=stranded_claims(status, workload, lost=planned.lost),
            requeue_after=_requeue_after(
                planned.requeue_after,
                ping_delay,
                witness_delay,
                status_delay,
                retry,
                backoff_delay,
                NODE_CHECK_SECONDS if waiting else None,
            ),
        )

    def _delayed_repeats(
        self, owner: Owner, steps: Sequence[Step], *, memory: _Memory
    ) -> tuple[set[str], float | None]:
        """Return the UIDs of the pods whose trial must not be repeated yet, and the shortest delay.

        A node with a full disk rejects each successor at once. The delay comes before the download, because a
        pod that waits there does not count against `maxUnavailable`.
        """
        repeats = []
        for action, replica, _ in steps:
            if replica.trial is not None and replica.trial.state == INTERRUPTED:
                memory.interrupted.add(replica.pod.metadata.uid)
            elif action is Action.DOWNLOAD and replica.pod.metadata.uid in memory.interrupted:
                repeats.append(replica.pod)
        due, delay = self._backoff.take_due(owner, repeats)
        memory.interrupted.difference_update(pod.metadata.uid for pod in due)
        memory.interrupted.intersection_update(memory.health)
        return memory.interrupted.intersection(pod.metadata.uid for pod in repeats), delay

    async def _without_old_requests(self, rollout: StagedRollout, revision: str) -> StagedRollout:
        """Remove the abort or promotion of another revision, because that one may be applied again later."""
        spec = rollout.spec
        current = replace(
            spec,
            aborted_revision=revision if spec.aborted_revision == revision else "",
            promoted_revision=revision if spec.promoted_revision == revision else "",
        )
        return rollout if current == spec else await self._writer.update(replace(rollout, spec=current))

    async def _rollout_of(self, owner: Owner) -> StagedRollout:
        """Return a workload's StagedRollout, and create or adopt it if necessary."""
        key = _rollout_key(owner)
        rollout = self._rollouts.get(key)
        if rollout is not None:
            if is_controlled_by(rollout, owner):
                return rollout
            if get_controller_of(rollout) is None:
                return await self._writer.patch(key, adoption_patch(rollout, owner))
            # It belongs to a deleted workload that had the same name.
            await self._writer.delete(rollout)
        meta = meta_v1.ObjectMeta(
            name=key.name, namespace=key.namespace, owner_references=(controller_reference(owner),)
        )
        return await self._writer.create(StagedRollout(metadata=meta))

    async def _write_status(
        self, owner: Owner, rollout: StagedRollout, *, status: StagedRolloutStatus, memory: _Memory
    ) -> float | None:
        """Store a changed status, or return the seconds until it may be stored if it only shows progress."""
        if status == rollout.status:
            return None
        now = self._tick()
        if _decisions(status) == _decisions(rollout.status) and now < memory.next_status_write:
            return memory.next_status_write - now
        timestamp = format_time(self._clock())
        status = history.with_history(rollout.status, status, time=timestamp)
        await self._writer.update(replace(rollout, status=status), subresource="status")
        for entry in history.changes(rollout.status, status, time=timestamp):
            log.info("%s %s, %s", self._kind, key_of(owner), history.describe(entry))
        memory.next_status_write = now + STATUS_INTERVAL_SECONDS
        self._record_events(owner, rollout.status, status=status)
        return None

    def _record_events(self, owner: Owner, old: StagedRolloutStatus, *, status: StagedRolloutStatus) -> None:
        known = _failed_nodes(old)
        for node in status.nodes:
            if node.state == "Failed" and node.name not in known:
                self._events.warning(owner, "NodeUpdateFailed", f"Node {node.name}: {node.message}")
        phase = _event_phase(status)
        if (status.revision, phase) == (old.revision, _event_phase(old)):
            return
        if phase == "RolledBack":
            self._events.warning(owner, "RolloutRolledBack", status.message)
        elif phase == "Blocked":
            self._events.warning(owner, "RolloutBlocked", status.message)
        elif phase == "Complete":
            self._events.normal(owner, "RolloutComplete", f"Revision {status.revision} is stable")
        elif phase == "Progressing":
            self._events.normal(owner, "RolloutProgressing", f"Rolling out revision {status.revision}")

    async def _apply(
        self,
        workload: Workload,
        steps: Sequence[Step],
        *,
        writer: StepWriter,
        memory: _Memory,
        held: Sequence[Step] = (),
    ) -> float | None:
        """Apply steps, and return the seconds until they must be planned again.

        A rejection does not raise an error, because the workload's controller must keep its pods running.
        The steps in `held` are only checked, so that the next plan knows if they have become impossible.
        """
        now = self._tick()
        may_retry = now >= memory.retry_at
        refusal = ""
        endings = [step for step in steps if step.action in {Action.COMMIT, Action.CANCEL}]
        starts = [step for step in steps if may_retry and step.action not in {Action.COMMIT, Action.CANCEL}]
        placements = memory.placements
        work: list[Callable[..., Awaitable[object]]] = [
            partial(self._take, workload, step) for step in endings + starts
        ]
        work += [partial(self._check, workload, step) for step in (*placements.due(now), *held) if may_retry]
        for perform in work[:MAX_STEPS]:
            try:
                await perform(writer=writer, placements=placements)
            except (Conflict, NotFound):
                # The pod has been deleted or replaced, and its watch event triggers another reconcile.
                continue
            except StatusError as error:
                if is_namespace_terminating(error) or not is_not_admitted(error):
                    raise
                refusal = refusal or str(error)
        if not may_retry:
            return memory.retry_at - now
        if not refusal:
            was_refused = bool(memory.refusal)
            memory.refusal = ""
            return 0.0 if was_refused else placements.requeue_after(now)
        self._events.warning(workload.owner, "UpdateRejected", refusal)
        # Keep the first message, because each one names another generated pod and would cause a write.
        is_new = not memory.refusal
        memory.refusal = memory.refusal or refusal
        memory.retry_at = now + REJECTION_RETRY_SECONDS
        return 0.0 if is_new else REJECTION_RETRY_SECONDS

    async def _take(
        self, workload: Workload, step: Step, *, writer: StepWriter, placements: PlacementChecks
    ) -> None:
        """Apply and log a step, unless the scheduler's rules require another one."""
        fit = Fit()
        if step.action in {Action.DOWNLOAD, *REPLACEMENTS}:
            fit = await self._check(workload, step, writer=writer, placements=placements)
            if not placements.allows(workload, step, fit=fit):
                return
        await writer.apply(step, may_overlap=fit.may_overlap)
        log.info(
            "%s %s, revision %s: step %s for pod %s on node %s",
            self._kind,
            key_of(workload.owner),
            step.goal.revision,
            step.action.name,
            step.replica.pod.metadata.name,
            step.replica.node or "<none>",
        )

    async def _check(
        self, workload: Workload, step: Step, *, writer: StepWriter, placements: PlacementChecks
    ) -> Fit:
        admitted = await writer.preview(step.replica, step.goal)
        rejection = await writer.rejection(step.replica, step.goal)
        return await placements.check(
            workload, step, admitted=admitted, rejection=rejection, now=self._tick()
        )


async def _rejected_pods(
    workload: Workload, planned: download_first.Plan, *, writer: StepWriter
) -> dict[str, str]:
    """Check admission again before downloads release their pods, because a quota may have filled up.

    Returns:
        A message by UID for each of these pods if admission would reject the new ones, and else nothing.
    """
    released = [
        each
        for each in replicas_of(workload)
        if each.revision != workload.revision
        and UPDATE_ANNOTATION in each.pod.metadata.annotations
        and each.pod.metadata.uid not in planned.held
    ]
    if not released:
        return {}
    goal = Goal(revision=workload.revision, id="")
    await writer.preview(released[0], goal)
    if not (rejection := await writer.rejection(released[0], goal)):
        return {}
    return {
        each.pod.metadata.uid: nowhere(each.pod, f"is rejected: {rejection}").message for each in released
    }


def earliest(*delays: float | None) -> float | None:
    """Return the shortest of several requeue delays, or None if all of them are None."""
    return min((delay for delay in delays if delay is not None), default=None)


def _requeue_after(*delays: float | None) -> float | None:
    delay = earliest(*delays)
    return None if delay is None else max(delay, MIN_REQUEUE_SECONDS)


def _rollout_key(owner: Owner) -> Key:
    return Key(owner.metadata.namespace, rollout_name(owner.kind, owner.metadata.name))


def _namespace_if_updating(pod: core_v1.Pod) -> Iterable[str]:
    return (pod.metadata.namespace,) if UPDATE_ANNOTATION in pod.metadata.annotations else ()


def _unwanted(rollout: StagedRollout) -> set[str]:
    """Return the withdrawn revisions that are neither a node's fallback nor its pin."""
    fallbacks = (node.fallback_revision for node in rollout.status.nodes)
    return set(rollout.status.withdrawn_revisions).difference(fallbacks, rollout.spec.pins.values())


def _event_phase(status: StagedRolloutStatus) -> str:
    """Return the phase that events announce. Once a revision has worked, its pods cause no further event."""
    has_worked = status.tested_revision == status.revision or any(node.soaked for node in status.nodes)
    is_untested = status.phase == "Complete" and status.needs_pods and not has_worked
    return "Progressing" if is_untested else status.phase


def _failed_nodes(status: StagedRolloutStatus) -> set[str]:
    return {node.name for node in status.nodes if node.state == "Failed"}


def _decisions(status: StagedRolloutStatus) -> object:
    """Return the parts of a status that must be stored before any pod is changed."""
    finished = [wave.name for wave in status.waves if wave.phase == "Complete"]
    # This state distinguishes a pod that the rollout has deleted from one that was lost before its switch.
    recreating = {node.name for node in status.nodes if node.state == "Switching"} & set(
        status.replacements.values()
    )
    going_back = {node.name for node in status.nodes if node.reason == NOT_DOWNLOADED.reason}
    # The pod that changes a machine can be evicted before the next plan has seen it.
    begun = {node.name for node in status.nodes if node.has_begun}
    return (
        replace(status, message="", waves=(), nodes=()),
        finished,
        recreating,
        going_back,
        begun,
        _failed_nodes(status),
    )
