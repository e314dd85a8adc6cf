"""Tests that a rollout stores its decisions before it acts on them, and what it requires of controllers."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from edgekube.api.errors import Conflict, Forbidden
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.kinds.edgekube_rollouts_v1 import (
    ROLLOUT_POLICIES,
    STAGED_ROLLOUTS,
    RolloutPolicy,
    RolloutPolicySpec,
    Wave,
)
from edgekube.api.types import meta_v1
from edgekube.server.controllers.rollouts import reconciler
from tests.support.controllers.offline_context import offline_context, record_writes
from tests.support.rollout_states import announced, node, observe, owner, pod, successor, workload
from tests.support.tables import cases

PODS = [pod("a"), pod("b"), pod("c")]


@pytest.fixture
async def rollout(monkeypatch):
    rules = RolloutPolicySpec(
        waves=(Wave(name="canary", nodes=2),), max_failures=1, soak_seconds=0, min_ready_seconds=0
    )
    policy = RolloutPolicy(metadata=meta_v1.ObjectMeta(name="careful", namespace="default"), spec=rules)
    context = offline_context({NODES: map(node, "abc"), ROLLOUT_POLICIES: [policy]}, tick=lambda: 0.0)
    writer = record_writes(monkeypatch, reconciler)
    writer.update.side_effect = lambda obj, **_: context.informers.of(STAGED_ROLLOUTS).set(obj)
    apply = AsyncMock()
    monkeypatch.setattr(reconciler.StepWriter, "apply", apply)
    subject = reconciler.RolloutReconciler(context, "Deployment")
    return SimpleNamespace(
        writer=writer,
        apply=apply,
        reconcile=lambda pods, **fields: subject.reconcile(workload(pods, **fields)),
    )


async def test_no_pod_changes_unless_the_status_was_stored(rollout):
    rollout.writer.update.side_effect = [Conflict("changed"), None]
    with pytest.raises(Conflict):
        await rollout.reconcile(PODS)
    rollout.apply.assert_not_called()
    await rollout.reconcile(PODS)
    rollout.apply.assert_called()


@cases(
    "pods, writes",
    {
        "progress": ([announced("a", "Downloading"), pod("b")], 1),
        "failed node": ([announced("a", "DownloadFailed"), pod("b")], 2),
        "finished wave": ([pod("a", "new"), pod("b", "new")], 2),
        "pod to recreate": ([pod("a", waiting="ErrImagePull"), pod("b")], 2),
    },
)
async def test_only_progress_is_stored_with_a_delay(rollout, pods, writes):
    await rollout.reconcile(PODS)
    await rollout.reconcile([*pods, pod("c")])
    assert rollout.writer.update.call_count == writes


async def test_rejection_blocks_further_updates_but_not_the_end_of_a_trial_or_the_next_revision(rollout):
    rollout.apply.side_effect = Forbidden("denied")
    await rollout.reconcile(PODS)
    rollout.apply.reset_mock(side_effect=True)
    directions = await rollout.reconcile([*PODS, successor("a", "Committed")])
    assert (directions.rollout.status.reason, directions.requeue_after) == ("Rejected", 15)
    assert [call.args[0].action.name for call in rollout.apply.mock_calls] == ["COMMIT"]
    assert (await rollout.reconcile(PODS, revision="older")).rollout.status.phase == "Progressing"


@pytest.mark.parametrize(("uid", "deletions"), [("app", 0), ("other", 1)])
async def test_new_workload_does_not_inherit_the_rollout_of_one_with_the_same_name(rollout, uid, deletions):
    await rollout.reconcile(PODS)
    await rollout.reconcile(PODS, owner=replace(owner(), metadata=replace(owner().metadata, uid=uid)))
    assert rollout.writer.delete.call_count == deletions


def test_new_pods_get_the_stable_revision_and_the_history_keeps_what_a_rollback_needs():
    status = {"previous_revision": "older", "revisions": {"pinned": 1}}
    stored = observe([], spec={"pins": {"b": "pinned", "c": "typo"}}, status=status).rollout
    directions = reconciler.Directions(rollout=stored, revisions={"a": "new"})
    assert [directions.revision_for(name) for name in "abcd"] == ["new", "pinned", "old", "old"]
    assert directions.revisions_in_use() >= {"old", "older", "pinned"}


async def test_rollout_reacts_to_its_owner_its_policy_and_its_nodes():
    reconciler.RolloutReconciler(offline_context({}), "Deployment").watch(controller := Mock())
    assert [call.args[0].resource for call in controller.watch.mock_calls] == [
        STAGED_ROLLOUTS,
        ROLLOUT_POLICIES,
        NODES,
    ]
