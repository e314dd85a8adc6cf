"""Makes another node download an update's images if the new pod cannot stay on the old pod's node.

A node receives a request and its pull Secrets only for one of its pods. The request therefore goes on a
*download pod*, whose containers never start. Each moving pod owns one, because the scheduler sends one
new pod to a node for each download. Every reconcile checks again where the new pods would run.
"""

import dataclasses
from collections.abc import Iterable, Sequence

from edgekube.api.edge import pod_rollouts
from edgekube.api.edge.pod_rollouts import DOWNLOADS_FOR_ANNOTATION
from edgekube.api.errors import StatusError, is_not_admitted
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import controller_reference, is_controlled_by
from edgekube.server.controllers.nodes.health import is_node_ready
from edgekube.server.controllers.pods import is_active
from edgekube.server.controllers.rollouts.fit import nowhere
from edgekube.server.controllers.rollouts.placement import PlacementChecks
from edgekube.server.controllers.rollouts.pod_writer import StepWriter, without_random_name
from edgekube.server.controllers.rollouts.steps import Step
from edgekube.server.controllers.rollouts.workload import Workload

_COMPUTE_RESOURCES = ("cpu", "memory", "ephemeral-storage")
NAME_PREFIX = "download-"
RETRY_SECONDS = 300.0
"""The age at which a rejected or evicted download pod is replaced. Until then, its message is a problem."""


def download_pod(workload: Workload, old: core_v1.Pod, *, new: core_v1.Pod, node: str) -> core_v1.Pod:
    """Build the download pod for the replacement of `old` by `new`. It needs no volume, port or device."""
    owner = workload.owner
    first = new.spec.containers[0]
    return core_v1.Pod(
        metadata=meta_v1.ObjectMeta(
            generate_name=NAME_PREFIX,
            namespace=old.metadata.namespace,
            annotations={DOWNLOADS_FOR_ANNOTATION: f"{owner.kind}/{owner.metadata.name}"},
            owner_references=(controller_reference(old),),
        ),
        spec=core_v1.PodSpec(
            node_name=node,
            containers=(
                core_v1.Container(
                    name=first.name,
                    image=first.image,
                    security_context=first.security_context,
                    resources=_unreserved(first.resources),
                ),
            ),
            security_context=new.spec.security_context,
            service_account_name=new.spec.service_account_name,
            automount_service_account_token=False,
            tolerations=new.spec.tolerations,
            termination_grace_period_seconds=new.spec.termination_grace_period_seconds,
        ),
    )


def _unreserved(resources: core_v1.ResourceRequirements | None) -> core_v1.ResourceRequirements:
    """Return a container's limits, which admission policies often require, with requests of zero."""
    own = resources or core_v1.ResourceRequirements()
    return core_v1.ResourceRequirements(
        limits={name: amount for name, amount in own.limits.items() if name in _COMPUTE_RESOURCES},
        requests={name: "0" for name in _COMPUTE_RESOURCES if name in own.limits or name in own.requests},
    )


class DownloadPods:
    """Creates and deletes the download pods of one kind of workload."""

    def __init__(self, context: ControllerContext, kind: str) -> None:
        self._kind = kind
        self._pods = context.informers.of(core.PODS)
        self._nodes = context.informers.of(core.NODES)
        self._by_workload = context.informers.index(core.PODS, _workload_of)
        self._writer = ObjectWriter(context.client, self._pods)
        self._times = context.recorded_times()

    def watch(self, controller: Controller[Key]) -> None:
        """Make a workload's controller reconcile when its download pod changes."""
        controller.watch(
            self._pods, lambda pod: [key for kind, key in _workload_of(pod) if kind == self._kind]
        )

    async def sync(
        self, workload: Workload, steps: Sequence[Step], *, writer: StepWriter, placements: PlacementChecks
    ) -> dict[str, str]:
        """Return the old pods that must wait for another node.

        Args:
            steps: The intended recreations of working pods.

        Returns:
            By UID, the reason why no node can run a pod's replacement, or "" if a node is downloading.
        """
        # The pod of a DaemonSet never moves, and the plan decides about the pods of offline nodes.
        steps = [
            step for step in steps if workload.daemon_nodes is None and self._is_online(step.replica.node)
        ]
        downloads = await self._delete_obsolete(workload, steps)
        admitted = await _previews(steps, writer)
        steps = [step for step in steps if step.goal.revision in admitted]
        if not steps:
            return {}
        fits = await placements.check_together(workload, steps, admitted=admitted, downloads=downloads)
        held = {}
        for step, fit in zip(steps, fits, strict=True):
            old = step.replica.pod
            node = fit.next_node(old)
            alone = workload.fit_of(step.replica, step.goal.revision)
            download = downloads.get(old.metadata.uid)
            if download is not None and download.spec.node_name != node:
                await self._writer.delete(download)
                download = None
            if not node:
                held[old.metadata.uid] = fit.message
            elif not self._is_online(node):
                held[old.metadata.uid] = nowhere(old, f"would run on node {node}, which is offline").message
            elif node != old.spec.node_name or not alone.may_download:
                if download is None:
                    held[old.metadata.uid] = await self._start(workload, step, node=node, writer=writer)
                elif not (is_active(download) and _has_images(download)):
                    held[old.metadata.uid] = await self._check_unfinished(download, old)
            if held and alone.node:
                # This pod's node was chosen as if the pods before it had already moved.
                held.setdefault(old.metadata.uid, "")
        return held

    async def _delete_obsolete(self, workload: Workload, steps: Sequence[Step]) -> dict[str, core_v1.Pod]:
        """Delete the download pods that serve no step. Return the others by the UID of their old pod."""
        downloads = {}
        for pod in tuple(self._by_workload.of((self._kind, key_of(workload.owner)))):
            if pod.metadata.deletion_timestamp:
                continue
            step = next((each for each in steps if is_controlled_by(pod, each.replica.pod)), None)
            update = pod_rollouts.update_of(pod)
            if (
                step is None
                or update is None
                or update.id != step.goal.id
                or not self._is_online(pod.spec.node_name)
            ):
                await self._writer.delete(pod)
            else:
                downloads[step.replica.pod.metadata.uid] = pod
        return downloads

    async def _check_unfinished(self, download: core_v1.Pod, old: core_v1.Pod) -> str:
        """Return "", or a message if a download pod has ended. Such a pod is later deleted for a retry."""
        if is_active(download):
            return ""
        if self._times.now() - self._times.parse(download.metadata.creation_timestamp) >= RETRY_SECONDS:
            await self._writer.delete(download)
        cause = download.status.message.rstrip(".")
        return nowhere(old, f"cannot be downloaded on node {download.spec.node_name}: {cause}").message

    async def _start(self, workload: Workload, step: Step, *, node: str, writer: StepWriter) -> str:
        """Create a download pod on a node. Return "", or a message if the API server rejects it."""
        _, replica, goal = step
        try:
            new = await writer.preview(replica, goal)
            pod = await self._writer.create(download_pod(workload, replica.pod, new=new, node=node))
        except StatusError as error:
            if not is_not_admitted(error):
                raise
            reason = (
                f"needs a download pod on node {node}. Allow that pod, or delete pod "
                f"{replica.pod.metadata.name} to skip the download. "
                f"The API server rejects it: {without_random_name(error, NAME_PREFIX)}"
            )
            return nowhere(replica.pod, reason).message
        await writer.request_download(
            pod, replica, goal=dataclasses.replace(goal, window=None, keeps_node=True)
        )
        return ""

    def _is_online(self, name: str) -> bool:
        node = self._nodes.get(Key("", name))
        return node is not None and is_node_ready(node)


async def _previews(steps: Sequence[Step], writer: StepWriter) -> dict[str, core_v1.Pod]:
    """Return a new pod of each revision that admission accepts. The other steps fail when they are taken."""
    admitted = {}
    for revision, step in {step.goal.revision: step for step in steps}.items():
        try:
            admitted[revision] = await writer.preview(step.replica, step.goal)
        except StatusError as error:
            if not is_not_admitted(error):
                raise
    return admitted


def _has_images(download: core_v1.Pod) -> bool:
    condition = pod_rollouts.update_condition(download)
    return condition is not None and condition.status == "True"


def _workload_of(pod: core_v1.Pod) -> Iterable[tuple[str, Key]]:
    kind, _, name = pod.metadata.annotations.get(DOWNLOADS_FOR_ANNOTATION, "").partition("/")
    return ((kind, Key(pod.metadata.namespace, name)),) if name else ()
