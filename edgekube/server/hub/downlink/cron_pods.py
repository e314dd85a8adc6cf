"""Prepares the pods of CronJobs that are pinned to a node, so that they can run offline.

The server creates each pod with a dry run and sends the result to the node in advance. A node therefore never
runs a pod that admission would reject.
"""

import asyncio
import re
from datetime import datetime

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.cron_pods import SCHEDULE_ANNOTATION, CronSchedule
from edgekube.api.edge.offline_pods import pinned_node, stops_when_offline
from edgekube.api.errors import StatusError
from edgekube.api.kinds.batch_v1 import CRON_JOBS
from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.api.resource import Key, key_of
from edgekube.api.types import batch_v1, core_v1, meta_v1
from edgekube.client.base import ApiRequest
from edgekube.client.control.index import Index, node_of
from edgekube.client.control.informer import Informers
from edgekube.client.control.object_cache import ObjectCache
from edgekube.client.control.reconcile import Controller
from edgekube.client.typed import Client
from edgekube.lib.time_zone import local_time_zone
from edgekube.server.scheduler.node_info import Snapshot
from edgekube.server.scheduler.placement import CLOSING_FILTERS, Placement, recovered, tolerating_closure
from edgekube.server.scheduler.plugins import FILTERS

READMIT_SECONDS = 900.0
"""The time until an admitted pod is submitted to admission again."""
REJECTED_RETRY_SECONDS = 60.0
"""The time until a rejected pod is submitted to admission again."""
INITIAL_SYNC_SECONDS = 2.0
"""The longest time that nodes wait for these pods when the hub starts.

The wait is limited because an admission webhook may itself run on a waiting node.
"""
POLL_SECONDS = 0.05
"""The interval at which the starting hub checks whether all pods are prepared."""
MAX_PER_NODE = 48
"""The maximum number of prepared pods on one node."""
MAX_PER_NAMESPACE = 32
"""The maximum number of prepared pods of one namespace on one node.

It is below `MAX_PER_NODE`, so that one namespace cannot use all of them.
"""
MAX_POD_BYTES = 32 << 10
"""The maximum size of a prepared pod, encoded as JSON."""
_IGNORED_FILTERS = {each.name for each in FILTERS} - {*CLOSING_FILTERS, "NodeAffinity"}
"""The filters about resources and volumes, which the node checks when a run starts."""


def draft_pod(owner: batch_v1.CronJob) -> core_v1.Pod | None:
    """Build the pod of a CronJob, so that it can be submitted to admission.

    Return None if a node cannot run the CronJob without the control plane.
    """
    job = owner.spec.job_template.spec
    if job is None or job.suspend or owner.metadata.deletion_timestamp or "@every" in owner.spec.schedule:
        return None
    meta = job.template.metadata or meta_v1.ObjectMeta()
    spec = job.template.spec
    is_one_pod = {job.parallelism, job.completions} <= {None, 1} and job.completion_mode != "Indexed"
    needs_server = (
        spec.resource_claims or spec.scheduling_gates or any(each.ephemeral for each in spec.volumes)
    )
    deadline = min(filter(None, (job.active_deadline_seconds, spec.active_deadline_seconds)), default=None)
    pod = core_v1.Pod(
        metadata=meta_v1.ObjectMeta(
            generate_name=f"{owner.metadata.name}-", labels=meta.labels, annotations=meta.annotations
        ),
        spec=replace(spec, node_name=pinned_node(spec), active_deadline_seconds=deadline),
    )
    return (
        pod
        if pod.spec.node_name and is_one_pod and not needs_server and not stops_when_offline(pod)
        else None
    )


def may_run(
    owner: batch_v1.CronJob, pod: core_v1.Pod, *, node: core_v1.Node, sent: core_v1.Pod | None
) -> bool:
    """Return whether the scheduler's rules allow a CronJob's pod on a node, even if that node is offline."""
    if sent is not None and sent.spec == pod.spec:
        # A cordoned node starts no runs. It keeps the pod that it has, so that a run in progress can finish.
        node = replace(node, spec=replace(node.spec, unschedulable=False))
    job = owner.spec.job_template.spec
    if job is not None and job.template.spec.node_name:
        # As in Kubernetes, a template that names its node overrides a cordon.
        pod = tolerating_closure(pod)
    return Placement(Snapshot(())).lasting_refusal(pod, recovered(node), ignoring=_IGNORED_FILTERS) is None


def _placement_inputs(node: core_v1.Node | None) -> object:
    return node and (node.metadata.labels, recovered(node).spec)


def schedule_of(owner: batch_v1.CronJob) -> CronSchedule:
    """Extract the scheduling settings that a node needs to run a CronJob while offline."""
    spec = owner.spec
    job = owner.spec.job_template.spec
    offset = datetime.now(local_time_zone()).utcoffset()
    return CronSchedule(
        schedule=spec.schedule,
        time_zone=spec.time_zone,
        utc_offset_seconds=int(offset.total_seconds()) if offset else 0,
        suspend=bool(spec.suspend),
        concurrency_policy=spec.concurrency_policy,
        starting_deadline_seconds=spec.starting_deadline_seconds,
        backoff_limit=6 if job is None or job.backoff_limit is None else job.backoff_limit,
    )


class CronPods:
    """A controller that prepares a pod for each CronJob that is pinned to a node.

    The pods have passed admission, and are stored in `pods` under the namespace and name of their CronJob.
    """

    def __init__(self, client: Client, informers: Informers) -> None:
        self.pods: ObjectCache[core_v1.Pod] = ObjectCache()
        self._on_node = Index(self.pods, node_of)
        self._nodes = informers.of(NODES)
        self._client = client
        self._cron_jobs = informers.of(CRON_JOBS)
        self._version = 0
        self.controller: Controller[Key] = Controller("hub-cron-pods", self, workers=2)
        self.controller.wait_for(self._nodes)
        self.controller.wait_for(self._cron_jobs)
        self._cron_jobs.subscribe(self._changed)
        self._nodes.subscribe(self._node_changed)

    async def announce_synced(self) -> None:
        """Set `pods.synced` once the pods of existing CronJobs are prepared, or after a timeout.

        Nodes must not be resynchronized before that. They would delete their stored CronJob pods and Secrets,
        only to receive them again.
        """
        await self._cron_jobs.synced.wait()
        expected_count = sum(draft_pod(each) is not None for each in self._cron_jobs)
        for _ in range(round(INITIAL_SYNC_SECONDS / POLL_SECONDS)):
            if len(self.pods) < expected_count:
                await asyncio.sleep(POLL_SECONDS)
        self.pods.synced.set()

    async def reconcile(self, key: Key) -> float | None:
        """Run admission on a CronJob's pod with a dry run, and store the admitted pod in `pods`."""
        owner = self._cron_jobs.get(key)
        if owner is None or (desired_pod := draft_pod(owner)) is None:
            self.pods.delete(key)
            return None
        pod = await self._admit(key, desired_pod)
        node = self._nodes.get(Key("", desired_pod.spec.node_name))
        if pod is None or node is None or not may_run(owner, pod, node=node, sent=self.pods.get(key)):
            self.pods.delete(key)
            return REJECTED_RETRY_SECONDS
        self._version += 1
        meta = meta_v1.ObjectMeta(
            name=key.name,
            namespace=key.namespace,
            uid=owner.metadata.uid,
            resource_version=str(self._version),
            labels=pod.metadata.labels,
            annotations={
                **pod.metadata.annotations,
                SCHEDULE_ANNOTATION: msgspec.json.encode(schedule_of(owner)).decode(),
            },
        )
        self.pods.set(core_v1.Pod(metadata=meta, spec=pod.spec))
        return READMIT_SECONDS

    async def _admit(self, key: Key, pod: core_v1.Pod) -> core_v1.Pod | None:
        """Submit a CronJob's pod to admission by creating it with a server-side dry run.

        Returns:
            The admitted pod, or None if the pod is rejected.
        """
        body = msgspec.json.encode(pod)
        others = [
            each.metadata.namespace for each in self._on_node.of(pod.spec.node_name) if key_of(each) != key
        ]
        if (
            len(others) >= MAX_PER_NODE
            or others.count(key.namespace) >= MAX_PER_NAMESPACE
            or len(body) > MAX_POD_BYTES
        ):
            return None
        request = ApiRequest(
            verb="create", resource=PODS, namespace=key.namespace, query={"dryRun": "All"}, body=body
        )
        try:
            raw = await self._client.transport.do(request)
        except StatusError as error:
            if error.code >= 500:
                raise
            return None
        # The token volume gets a fixed name. With its random name, the pod would be sent again after every
        # dry run.
        return msgspec.json.decode(
            re.sub(rb'"kube-api-access-\w{5}"', b'"kube-api-access-cron"', raw), type=core_v1.Pod
        )

    def _changed(self, old: batch_v1.CronJob | None, new: batch_v1.CronJob | None) -> None:
        is_status_only = (
            old
            and new
            and old.spec == new.spec
            and old.status != new.status
            and old.metadata.uid == new.metadata.uid
        )
        if (owner := new or old) and not is_status_only:
            self.controller.queue.add(key_of(owner))

    def _node_changed(self, old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        if (node := new or old) and _placement_inputs(old) != _placement_inputs(new):
            for owner in self._cron_jobs:
                if (pod := draft_pod(owner)) and pod.spec.node_name == node.metadata.name:
                    self.controller.queue.add(key_of(owner))
