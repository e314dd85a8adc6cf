"""Finds the pods that the workloads of a claim would create next.

A dry run adds the restrictions that come from admission, such as those of a RuntimeClass, or of a policy or a
webhook for the namespace.
"""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from msgspec.structs import replace

from edgekube.api.errors import StatusError
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.kinds.apps_v1 import DAEMON_SETS, DEPLOYMENTS, REPLICA_SETS, STATEFUL_SETS
from edgekube.api.kinds.batch_v1 import CRON_JOBS, JOBS
from edgekube.api.kinds.core_v1 import PODS, REPLICATION_CONTROLLERS
from edgekube.api.resource import AnyResource, Key, key_of
from edgekube.api.types import apps_v1, batch_v1, core_v1, meta_v1
from edgekube.client.control.index import Index
from edgekube.client.control.overwrites import read_field_owners
from edgekube.client.control.reconcile import Controller
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import controller_reference
from edgekube.server.controllers.statefulset.pods import new_pod, start_ordinal

WORKLOADS: tuple[AnyResource, ...] = (
    DEPLOYMENTS,
    STATEFUL_SETS,
    DAEMON_SETS,
    REPLICA_SETS,
    REPLICATION_CONTROLLERS,
    CRON_JOBS,
    JOBS,
)
READMIT_SECONDS = 300.0
"""The time for which the result of a dry run is used, unless data is about to reach another node."""


class _DryRun(NamedTuple):
    draft: core_v1.Pod
    admitted: core_v1.Pod | None
    time: float


def _template_of(owner: Any) -> core_v1.PodTemplateSpec | None:
    """Return a workload's template, or None if it has finished or only repeats that of its own owner."""
    if any(
        each.controller and each.kind in {"Deployment", "CronJob"} for each in owner.metadata.owner_references
    ):
        return None
    if isinstance(owner, batch_v1.Job) and any(
        each.type in {"Complete", "Failed"} and each.status == "True" for each in owner.status.conditions
    ):
        return None
    spec = owner.spec.job_template.spec if isinstance(owner, batch_v1.CronJob) else owner.spec
    return spec.template if spec else None


def _claim_patterns(owner: Any) -> set[Key]:
    """Return the claims of a workload. The claims of a StatefulSet have `*` in place of the ordinal."""
    template = _template_of(owner)
    sources = (each.persistent_volume_claim for each in (template.spec.volumes if template else ()))
    names = {each.claim_name for each in sources if each}
    if isinstance(owner, apps_v1.StatefulSet):
        names.update(
            f"{each.metadata.name}-{owner.metadata.name}-*" for each in owner.spec.volume_claim_templates
        )
    return {Key(owner.metadata.namespace, name) for name in names}


def patterns_of(claim: Key) -> list[Key]:
    """Return the patterns with which a workload can refer to a claim."""
    prefix, _, ordinal = claim.name.rpartition("-")
    return [claim, Key(claim.namespace, f"{prefix}-*")] if ordinal.isdecimal() else [claim]


def _draft(owner: Any, claim: Key) -> core_v1.Pod:
    template = _template_of(owner)
    assert template is not None
    if isinstance(owner, apps_v1.StatefulSet):
        is_shared = claim in _claim_patterns(owner)
        ordinal = start_ordinal(owner) if is_shared else int(claim.name.rpartition("-")[2])
        return new_pod(owner, ordinal, "", template)
    meta = template.metadata or meta_v1.ObjectMeta()
    return core_v1.Pod(
        metadata=meta_v1.ObjectMeta(
            name=owner.metadata.name,
            namespace=claim.namespace,
            labels=meta.labels,
            annotations=meta.annotations,
            owner_references=(controller_reference(owner),),
        ),
        spec=template.spec,
    )


class NextPods:
    """Builds the next pods of each claim, and remembers the results of their dry runs."""

    def __init__(self, context: ControllerContext) -> None:
        self._client = context.client
        self._tick = context.tick
        self._workloads = [context.informers.of(each) for each in WORKLOADS]
        self._indexes = [Index(each, _claim_patterns) for each in self._workloads]
        self._dry_runs: dict[Key, list[_DryRun]] = {}
        self._pinned: dict[Key, dict[str, core_v1.Pod | None]] = {}

    def watch(self, controller: Controller[Key], volumes_of: Callable[[Key], Iterable[Key]]) -> None:
        """Reconcile the volumes of a changed workload. `volumes_of` takes one of `patterns_of`."""
        for each in self._workloads:
            controller.watch(
                each, lambda owner: [key for pattern in _claim_patterns(owner) for key in volumes_of(pattern)]
            )

    def _drafts(self, claim: Key) -> list[core_v1.Pod]:
        owners = (owner for index in self._indexes for each in patterns_of(claim) for owner in index.of(each))
        return [_draft(owner, claim) for owner in owners]

    def claims_beside(self, claim: Key) -> set[Key]:
        """Return all lasting claims of the next pods that use a claim."""
        claims = (each for pod in self._drafts(claim) for each in pod_claims(pod))
        return {key for key, is_ephemeral in claims if not is_ephemeral}

    async def admit(self, volume: Key, claim: Key) -> None:
        """Repeat the dry runs for a volume that are missing or outdated."""
        recent = [
            each for each in self._dry_runs.get(volume, ()) if self._tick() - each.time < READMIT_SECONDS
        ]
        self._dry_runs[volume] = [
            next((each for each in recent if each.draft == draft), None) or await self._dry_run(draft)
            for draft in self._drafts(claim)
        ]

    async def find_pinned(self, volume: Key, pods: Iterable[core_v1.Pod]) -> None:
        """Find the pods without a template whose creator has set `nodeName`. Each is its own next pod."""
        known = self._pinned.get(volume, {})
        found = {}
        for pod in pods:
            uid = pod.metadata.uid
            kinds = {each.kind for each in pod.metadata.owner_references if each.controller}
            if uid in known:
                found[uid] = known[uid]
            elif pod.spec.node_name and kinds.isdisjoint(each.kind for each in WORKLOADS):
                # A binding by a scheduler records no field manager.
                owners = await read_field_owners(self._client, PODS, key_of(pod))
                found[uid] = pod if owners.of(("f:spec", "f:nodeName")) else None
        self._pinned[volume] = found

    async def _dry_run(self, draft: core_v1.Pod) -> _DryRun:
        meta = replace(draft.metadata, name="", generate_name=f"{draft.metadata.name}-")
        try:
            admitted = await self._client.create(PODS, replace(draft, metadata=meta), dry_run=True)
        except StatusError:
            # A full quota, or a webhook that ran on the failed node, must not prevent a failover.
            admitted = None
        return _DryRun(draft, admitted, self._tick())

    def admitted(self, volume: Key) -> list[core_v1.Pod]:
        """Return the next pods that admission has accepted."""
        admitted = (each.admitted for each in self._dry_runs.get(volume, ()))
        return list(filter(None, (*admitted, *self._pinned.get(volume, {}).values())))

    def rejected(self, volume: Key) -> list[core_v1.Pod]:
        """Return the next pods whose dry run has failed."""
        return [each.draft for each in self._dry_runs.get(volume, ()) if each.admitted is None]

    def forget(self, volume: Key) -> None:
        """Discard the results for a volume."""
        self._dry_runs.pop(volume, None)
        self._pinned.pop(volume, None)
