"""Checks each step against the scheduler's rules, just before the step is applied.

A check needs a dry run of admission, which is too expensive for all pods in every reconcile. A plan therefore
assumes the last known `Fit`, or else that the pod stays on its node. If the check has another result, the
step is skipped and the next plan uses that result.
"""

import dataclasses
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from edgekube.api.types import apps_v1, core_v1, resource_v1
from edgekube.client.control.informer import Informer
from edgekube.server.controllers.deployment.rollout import is_recreate
from edgekube.server.controllers.devices.expected_claims import with_device_claims
from edgekube.server.controllers.pods import is_active
from edgekube.server.controllers.rollouts.fit import find_fit, find_fits, nowhere
from edgekube.server.controllers.rollouts.steps import Action, Step, cannot_start
from edgekube.server.controllers.rollouts.workload import Fit, Workload, policy_name, preferring_node
from edgekube.server.scheduler.devices.selectors import precompile_selectors
from edgekube.server.scheduler.placement import Placement

RECHECK_SECONDS = 15.0


class _Check(NamedTuple):
    step: Step
    fit: Fit
    time: float


class PlacementChecks:
    """Checks the steps of one workload, and remembers the results that its plan must know."""

    def __init__(
        self,
        placement: Callable[[], Awaitable[Placement]],
        templates: Informer[resource_v1.ResourceClaimTemplate],
    ) -> None:
        self._placement = placement
        self._templates = templates
        self._checks: dict[tuple[str, str], _Check] = {}
        self._offline: Collection[str] = ()
        self._is_room_promised = False
        self._must_plan_again = False

    def begin(
        self, workload: Workload, withdrawn: Collection[str], *, offline: Collection[str] = ()
    ) -> Workload:
        """Start a reconcile, and return the workload with the results that still apply.

        The refusals of the nodes in `offline` are not checked again until those nodes return.
        """
        self._offline = offline
        active = list(filter(is_active, workload.pods))
        running = {pod.metadata.uid: workload.revision_of(pod) for pod in active}
        self._checks = {
            (uid, revision): check
            for (uid, revision), check in self._checks.items()
            if uid in running
            and running[uid] != revision
            and revision in workload.revisions
            and revision not in withdrawn
        }
        self._must_plan_again = False
        self._is_room_promised = workload.missing > 0 or any(
            not (pod.spec.node_name or cannot_start(pod)) for pod in active
        )
        return dataclasses.replace(workload, fits={key: check.fit for key, check in self._checks.items()})

    def reconsider(self, recovering: Collection[str]) -> None:
        """Forget the refusals of nodes that have begun to recover, because fewer rules apply to them."""
        for key, (step, fit, _) in list(self._checks.items()):
            is_outdated = step.replica.node in recovering and not (
                step.goal.is_recovery or step.goal.is_untested
            )
            if fit.is_refused and is_outdated:
                del self._checks[key]
                self._must_plan_again = True

    def due(self, now: float) -> list[Step]:
        """Return the refused steps that must be checked again."""
        return [each.step for each in self._refusals() if now - each.time >= RECHECK_SECONDS]

    def requeue_after(self, now: float) -> float | None:
        """Return the seconds until the workload must be planned or checked again."""
        if self._must_plan_again:
            return 0.0
        return min(
            (each.time + RECHECK_SECONDS - now for each in self._refusals()),
            default=None,
        )

    async def check(
        self, workload: Workload, step: Step, *, admitted: core_v1.Pod, now: float, rejection: str = ""
    ) -> Fit:
        """Find and remember where the new pod of a step may run. `rejection` is an error of admission."""
        old = step.replica.pod
        if not old.spec.node_name:
            return Fit()
        new, claims = with_device_claims(
            _with_own_volumes(workload, admitted, old=old), await self._placement(), templates=self._templates
        )
        await precompile_selectors(claims.values())
        placement = (await self._placement()).with_claims(claims)
        owner = workload.owner
        if isinstance(owner, apps_v1.Deployment) and is_recreate(owner) and not policy_name(owner):
            # All old pods end before the first new one is created.
            placement = placement.without(workload.pods)
        is_going_back = step.goal.is_recovery and not step.goal.is_untested
        fit = (
            nowhere(old, f"is rejected: {rejection}")
            if rejection
            else find_fit(old, new, placement=placement, is_going_back=is_going_back)
        )
        self._checks[old.metadata.uid, step.goal.revision] = _Check(step, fit, now)
        self._must_plan_again |= fit != workload.fit_of(step.replica, step.goal.revision)
        return fit

    async def check_together(
        self,
        workload: Workload,
        steps: Sequence[Step],
        *,
        admitted: Mapping[str, core_v1.Pod],
        downloads: Mapping[str, core_v1.Pod],
    ) -> list[Fit]:
        """Find where the new pod of each step would run now, beside the new pods of the steps before it.

        The results are not remembered, because any node may change during a download.

        Args:
            admitted: A new pod of each revision, as admission would store it.
            downloads: The download pods, by the UID of their old pod. Their nodes are preferred.
        """
        pairs = []
        claims = {}
        for _, replica, goal in steps:
            old = replica.pod
            new = _with_own_volumes(workload, admitted[goal.revision], old=old)
            new = replace(new, metadata=replace(new.metadata, uid=f"after-{old.metadata.uid}"))
            if download := downloads.get(old.metadata.uid):
                new = preferring_node(new, download.spec.node_name)
            new, own_claims = with_device_claims(new, await self._placement(), templates=self._templates)
            claims.update(own_claims)
            pairs.append((old, new))
        await precompile_selectors(claims.values())
        ending = list(downloads.values())
        if isinstance(workload.owner, apps_v1.Deployment) and not policy_name(workload.owner):
            ending += [pod for pod in workload.pods if workload.revision_of(pod) != workload.revision]
        return find_fits(pairs, (await self._placement()).with_claims(claims), ending=ending)

    def allows(self, workload: Workload, step: Step, *, fit: Fit) -> bool:
        """Return whether a step that has just been checked may be applied."""
        if fit != workload.fit_of(step.replica, step.goal.revision):
            return False
        is_working = step.replica.pod.status.phase == "Running" and not step.goal.is_recovery
        if step.action is Action.RECREATE and fit.needs_room and is_working and workload.daemon_nodes is None:
            # The scheduler does not know the new pod yet, so a second pod could be promised the same room.
            if self._is_room_promised:
                return False
            self._is_room_promised = True
        return True

    def _refusals(self) -> list[_Check]:
        return [
            each
            for each in self._checks.values()
            if each.fit.is_refused and each.step.replica.node not in self._offline
        ]


def _with_own_volumes(workload: Workload, pod: core_v1.Pod, *, old: core_v1.Pod) -> core_v1.Pod:
    """Give a StatefulSet's new pod the claims of `old`, because `Workload.new_pod` uses the first ordinal."""
    if not isinstance(workload.owner, apps_v1.StatefulSet):
        return pod
    names = {each.metadata.name for each in workload.owner.spec.volume_claim_templates}
    volumes = (
        *(each for each in pod.spec.volumes if each.name not in names),
        *(each for each in old.spec.volumes if each.name in names),
    )
    return replace(pod, spec=replace(pod.spec, volumes=volumes))
