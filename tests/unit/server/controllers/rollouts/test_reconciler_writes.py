"""Tests that a rollout stores its decisions before it acts on them, and what it requires of controllers."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from edgekube.api.edge.host_changes import NAME, NAMESPACE
from edgekube.api.edge.image_pins import pod_images_of
from edgekube.api.errors import Cause, Conflict, Forbidden, ServiceUnavailable
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.edgekube_rollouts_v1 import (
    ROLLOUT_POLICIES,
    STAGED_ROLLOUTS,
    RolloutPolicy,
    RolloutPolicySpec,
    Wave,
)
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.kinds.resource_v1 import RESOURCE_CLAIM_TEMPLATES
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.server.controllers.rollouts import download_first, reconciler
from edgekube.server.controllers.rollouts.workload import Destination, Fit
from tests.support.controllers.offline_context import offline_context, record_writes
from tests.support.rollout_states import (
    NO_TRIALS,
    announced,
    node,
    observe,
    owner,
    pod,
    successor,
    workload,
)
from tests.support.tables import cases

PODS = [pod("a"), pod("b"), pod("c")]


@pytest.fixture
async def rollout(monkeypatch):
    rules = RolloutPolicySpec(
        waves=(Wave(name="canary", nodes=2),), max_failures=1, soak_seconds=0, min_ready_seconds=0
    )
    policy = RolloutPolicy(metadata=meta_v1.ObjectMeta(name="careful", namespace="default"), spec=rules)
    clock = Mock(return_value=0.0)
    namespace = core_v1.Namespace(metadata=meta_v1.ObjectMeta(name="default"))
    objects = {core.NODES: map(node, "abc"), core.NAMESPACES: [namespace], ROLLOUT_POLICIES: [policy]}
    context = offline_context(objects, tick=clock)
    writer = record_writes(monkeypatch, reconciler)
    writer.update.side_effect = lambda obj, **_: context.informers.of(STAGED_ROLLOUTS).set(obj)
    context.client.create.side_effect = lambda _resource, obj, **_: obj
    apply = AsyncMock()
    monkeypatch.setattr(reconciler.StepWriter, "apply", apply)
    monkeypatch.setattr(reconciler.StepWriter, "set_images", AsyncMock())
    monkeypatch.setattr(reconciler.NodePings, "responded", lambda _self: frozenset("abc"))
    subject = reconciler.RolloutReconciler(context, "Deployment")
    return SimpleNamespace(
        writer=writer,
        apply=apply,
        clock=clock,
        problems=context.options.problems,
        informers=context.informers,
        events=context.events.recorder(),
        concerns=subject.concerns,
        forget=subject.forget,
        irreplaceable=subject.irreplaceable,
        returning_nodes=subject.returning_nodes,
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


@cases("reason, writes", {"download": ("Downloading", 1), "switch": ("Downloaded", 2)})
async def test_start_of_a_host_change_is_stored_at_once(rollout, reason, writes):
    namespace = core_v1.Namespace(metadata=meta_v1.ObjectMeta(name=NAMESPACE))
    policy = RolloutPolicy(
        metadata=meta_v1.ObjectMeta(name="careful", namespace=NAMESPACE), spec=RolloutPolicySpec()
    )
    rollout.informers.of(core.NAMESPACES).set(namespace)
    rollout.informers.of(ROLLOUT_POLICIES).set(policy)
    host_changes = replace(owner(), metadata=replace(owner().metadata, namespace=NAMESPACE, name=NAME))
    await rollout.reconcile(PODS, owner=host_changes)
    await rollout.reconcile([announced("a", reason), *PODS[1:]], owner=host_changes)
    assert rollout.writer.update.call_count == writes


async def test_rejection_blocks_further_updates_but_not_the_end_of_a_trial_or_the_next_revision(rollout):
    rollout.apply.side_effect = Forbidden("denied")
    await rollout.reconcile(PODS)
    rollout.apply.reset_mock(side_effect=True)
    directions = await rollout.reconcile([*PODS, successor("a", "Committed")])
    assert (directions.rollout.status.reason, directions.requeue_after) == ("Rejected", 15)
    assert [call.args[0].action.name for call in rollout.apply.mock_calls] == ["COMMIT"]
    assert (await rollout.reconcile(PODS, revision="older")).rollout.status.phase == "Progressing"
    assert rollout.apply.call_args.args[0].goal.revision == "older"


async def test_rollout_resumes_by_itself_after_a_rejection(rollout):
    rollout.apply.side_effect = Forbidden("denied")
    assert (await rollout.reconcile(PODS)).requeue_after < 15
    rollout.clock.return_value = 10.0
    assert (await rollout.reconcile(PODS)).requeue_after == 5
    rollout.clock.return_value = 15.0
    assert (await rollout.reconcile(PODS)).requeue_after == 15
    rollout.clock.return_value = 30.0
    rollout.apply.side_effect = None
    assert (await rollout.reconcile(PODS)).requeue_after < 15
    assert (await rollout.reconcile(PODS)).rollout.status.phase == "Progressing"
    assert [call.args[1] for call in rollout.events.mock_calls] == [
        "RolloutProgressing",
        "UpdateRejected",
        "RolloutBlocked",
        "UpdateRejected",
        "RolloutProgressing",
    ]


@cases(
    "error",
    {
        "outage of the API": ServiceUnavailable("the store is unavailable"),
        "deleted namespace": Forbidden("terminating", causes=[Cause("NamespaceTerminating", "")]),
    },
)
async def test_error_that_does_not_concern_the_update_is_no_rejection(rollout, error):
    rollout.apply.side_effect = error
    with pytest.raises(type(error)):
        await rollout.reconcile(PODS)


async def test_idle_rollout_writes_nothing(rollout):
    await rollout.reconcile(PODS, revision="old")
    rollout.clock.return_value = 3600.0
    await rollout.reconcile(PODS, revision="old")
    rollout.writer.update.reset_mock()
    rollout.clock.return_value = 7200.0
    assert (await rollout.reconcile(PODS, revision="old")).requeue_after is None
    rollout.writer.update.assert_not_called()


async def test_no_pod_changes_without_the_policy(rollout):
    directions = await rollout.reconcile(PODS, owner=owner(policy="absent"))
    assert directions.rollout.status.phase == "Blocked"
    rollout.apply.assert_not_called()


async def test_pods_that_keep_restarting_during_the_soak_cause_a_rollback(rollout):
    (policy,) = policies = rollout.informers.of(ROLLOUT_POLICIES)
    policies.set(replace(policy, spec=replace(policy.spec, soak_seconds=60)))
    await rollout.reconcile(PODS)
    for restarts in range(6):
        await rollout.reconcile(
            [pod("a", "new", restarts=restarts), pod("b", "new", restarts=restarts), pod("c")]
        )
    assert [call.args[1] for call in rollout.events.warning.mock_calls] == [
        "NodeUpdateFailed",
        "NodeUpdateFailed",
        "RolloutRolledBack",
    ]


@pytest.mark.parametrize(("attempt", "has_failed"), [(0, True), (1, False)])
async def test_terminated_pod_counts_only_against_its_own_attempt(rollout, attempt, has_failed):
    await rollout.reconcile(PODS)
    await rollout.reconcile([pod("a-new", "new", ready=False), *PODS[1:]])
    (stored,) = rollouts = rollout.informers.of(STAGED_ROLLOUTS)
    rollouts.set(replace(stored, spec=replace(stored.spec, attempt=attempt)))
    directions = await rollout.reconcile(
        [pod("a-new", "new", ready=False, status={"phase": "Failed", "reason": "Evicted"}), *PODS]
    )
    assert any(each.state == "Failed" for each in directions.rollout.status.nodes) == has_failed


async def test_orphaned_rollout_is_adopted_and_keeps_its_stable_revision(rollout):
    stored = rollout.writer.patch.return_value = (await rollout.reconcile(PODS)).rollout
    orphan = replace(stored, metadata=replace(stored.metadata, owner_references=()))
    rollout.informers.of(STAGED_ROLLOUTS).set(orphan)
    await rollout.reconcile(PODS, owner=owner(policy=""))
    directions = await rollout.reconcile([pod("a", "new", ready=False)])
    assert directions.rollout.status.stable_revision == "old"
    rollout.writer.delete.assert_not_called()


async def test_workload_that_drops_its_policy_is_cleaned_up(rollout):
    plain = owner(policy="")
    rollout.informers.of(core.PODS).set(pod("b"))
    assert not rollout.concerns(plain, is_outdated=False)
    rollout.informers.of(core.PODS).set(announced("a"))
    assert rollout.concerns(plain, is_outdated=False)
    await rollout.reconcile(PODS)
    assert not (await rollout.reconcile(PODS, owner=plain)).revisions_in_use()
    rollout.writer.delete.assert_called_once()


def test_no_deadline_is_missed_for_a_later_one():
    assert reconciler.earliest(60, None, 5) == 5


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
        core.CONFIG_MAPS,
        core.SECRETS,
        PUSHED_IMAGES,
        core.PODS,
        ROLLOUT_POLICIES,
        core.NODES,
    ]


async def test_update_without_a_policy_that_fits_nowhere_is_reported_until_it_is_undone(rollout):
    fields = {"owner": owner(policy=""), "new_spec": {"nodeSelector": {"tpyo": "yes"}}}
    for _ in range(2):
        assert (await rollout.reconcile(PODS, **fields)).held == set("abc")
    (problem,) = rollout.problems.values()
    assert "affinity/selector" in problem.message
    assert rollout.concerns(fields["owner"], is_outdated=False)
    await rollout.reconcile(PODS, revision="old", **fields)
    assert not rollout.problems


@cases(
    "old, held",
    {
        "downloaded": (announced("a"), "ab"),
        "already updated": (announced("a", revision="new"), "b"),
        "cannot start anyway": (pod("a", waiting="ErrImagePull"), "b"),
    },
)
async def test_late_rejection_holds_only_the_pods_that_a_download_releases(old, held):
    app = workload([old, announced("b"), announced("c")], owner=owner(policy=""))
    planned = download_first.Plan(steps=[], held={"c"}, failures=set(), recreations=[], obstacles=[])
    writer = AsyncMock(rejection=AsyncMock(return_value="exceeded quota"))
    assert set(await reconciler._rejected_pods(app, planned, writer=writer)) == set(held)


@cases(
    "fit, kept",
    {
        "fits": (Fit(), ""),
        "fits nowhere": (Fit(destination=Destination.NOWHERE), "a"),
        "fits on another node": (Fit(destination=Destination.CLOSED, node="c"), ""),
    },
)
async def test_last_check_keeps_only_a_downloaded_pod_without_a_next_node(rollout, monkeypatch, fit, kept):
    pods = [announced("a"), pod("b", waiting="ErrImagePull"), announced("c")]
    await rollout.reconcile(pods)
    monkeypatch.setattr(reconciler.PlacementChecks, "check", AsyncMock(return_value=fit))
    assert await rollout.irreplaceable(workload(pods), pods[:2]) == set(kept)


async def test_last_check_needs_no_earlier_reconcile_if_there_is_nothing_to_check(rollout):
    assert await rollout.irreplaceable(None, PODS) == set()
    assert await rollout.irreplaceable(workload(PODS), []) == set()


async def test_trial_that_a_node_keeps_rejecting_is_repeated_with_a_delay(rollout):
    async def attempts():
        rollout.apply.reset_mock()
        directions = await rollout.reconcile([pod("a")])
        return rollout.apply.call_count, directions.requeue_after

    rejected = [announced("a"), successor("a", status={"phase": "Failed", "reason": "OutOfpods"})]
    await rollout.reconcile(rejected)
    assert (await attempts())[0] == 1
    await rollout.reconcile(rejected)
    assert await attempts() == (0, 1.0)
    rollout.clock.return_value = 1.0
    assert (await attempts())[0] == 1


async def test_refusal_of_a_tainted_node_ends_when_its_pod_must_go_back(rollout):
    rollout.informers.of(core.NODES).set(node("c", taints=[{"key": "closed", "effect": "NoSchedule"}]))

    async def updated_nodes(superseded):
        for _ in range(3):
            await rollout.reconcile([pod("a"), pod("b"), superseded])
        return {call.args[0].replica.node for call in rollout.apply.mock_calls}

    assert "c" not in await updated_nodes(pod("c", "older"))
    assert "c" not in await updated_nodes(pod("c", "older", ready=False))
    rollout.clock.return_value = 1000.0
    assert "c" in await updated_nodes(pod("c", "older", ready=False))


async def test_stall_is_measured_from_the_last_progress(rollout):
    async def is_stalled(now):
        rollout.clock.return_value = now
        return (await rollout.reconcile(PODS)).rollout.status.reason == "Stalled"

    for now in (5000, 5001, 5300):
        assert not await is_stalled(now)
    assert any([await is_stalled(now) for now in range(5600, 7000, 300)])


async def test_wait_for_a_download_on_another_node_is_no_stall(rollout, monkeypatch):
    monkeypatch.setattr(reconciler.DownloadPods, "sync", AsyncMock(return_value={"a": ""}))
    for now in range(5000, 7000, 200):
        rollout.clock.return_value = now
        assert (await rollout.reconcile(PODS)).rollout.status.reason != "Stalled"


async def test_running_and_new_pods_keep_the_image_for_a_rollback(rollout):
    await rollout.reconcile(PODS)
    directions = await rollout.reconcile([*PODS[1:], pod("a", "new")])
    running = reconciler.StepWriter.set_images.call_args.args[1]
    for images in (running, pod_images_of(directions.pinned(pod("b", "new")))):
        assert [pin.image for pin in images.fallbacks] == ["app:old"]


@cases(
    "second, state, responding, action",
    {
        "response": (announced("b"), NO_TRIALS, "a", "RECREATE"),
        "no response": (announced("b"), NO_TRIALS, "", None),
        "trial": (announced("b"), {}, "", "SWITCH"),
        "not working": (pod("b", waiting="ErrImagePull"), NO_TRIALS, "", "RECREATE"),
    },
)
async def test_working_pod_is_recreated_only_after_the_updated_node_responds(
    rollout, monkeypatch, second, state, responding, action
):
    (policy,) = policies = rollout.informers.of(ROLLOUT_POLICIES)
    policies.set(replace(policy, spec=replace(policy.spec, soak_seconds=60)))
    monkeypatch.setattr(reconciler.NodePings, "responded", lambda _self: frozenset(responding))
    await rollout.reconcile(PODS, **state)
    rollout.apply.reset_mock()
    await rollout.reconcile([pod("a", "new"), second, pod("c")], **state)
    assert {call.args[0].replica.node: call.args[0].action.name for call in rollout.apply.mock_calls}.get(
        "b"
    ) == action


async def test_refusal_ends_after_the_node_is_opened(rollout):
    nodes = rollout.informers.of(core.NODES)
    nodes.set(node("a", taints=[{"key": "closed", "effect": "NoSchedule"}]))
    await rollout.reconcile([pod("a")])
    rollout.apply.assert_not_called()
    nodes.set(node("a"))
    rollout.clock.return_value = 60.0
    for _ in range(2):
        await rollout.reconcile([pod("a")])
    rollout.apply.assert_called()


async def test_trial_ends_although_admission_rejects_new_pods(rollout, monkeypatch):
    monkeypatch.setattr(reconciler.StepWriter, "preview", AsyncMock(side_effect=Forbidden("denied")))
    await rollout.reconcile([*PODS, successor("a", "Committed")])
    assert [call.args[0].action.name for call in rollout.apply.mock_calls] == ["COMMIT"]


async def test_adding_or_removing_a_policy_is_noticed_without_an_outdated_pod(rollout):
    assert rollout.concerns(owner(), is_outdated=False)
    await rollout.reconcile(PODS, revision="old")
    assert rollout.concerns(owner(policy=""), is_outdated=False)


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_problem_ends_when_its_workload_gets_a_policy_or_is_deleted(rollout, is_deleted):
    for _ in range(2):
        await rollout.reconcile(PODS, owner=owner(policy=""), new_spec={"nodeSelector": {"tpyo": "yes"}})
    assert rollout.problems
    if is_deleted:
        rollout.forget(key_of(owner()))
    else:
        await rollout.reconcile(PODS)
    assert not rollout.problems


async def test_only_a_rollback_may_return_to_a_closed_node(rollout):
    stored = (await rollout.reconcile(PODS)).rollout
    status = replace(stored.status, replacements={"a1": "a", "b1": "b"}, returning_pods=("a1",))
    rollout.informers.of(STAGED_ROLLOUTS).set(replace(stored, status=status))
    assert rollout.returning_nodes(owner()) == {"a"}


@pytest.mark.parametrize(("pins", "expected"), [({}, "new"), ({"a": "old"}, "old")])
def test_only_a_pin_starts_an_older_revision_on_the_data_of_a_host(pins, expected):
    status = {"revisions": {"old": 1, "new": 2}, "data_revisions": {"node/a": "new"}}
    stored = observe([], spec={"pins": pins}, status=status).rollout
    assert reconciler.Directions(rollout=stored).revision_for("a") == expected


async def test_rollout_waits_for_the_caches_that_it_reads():
    reconciler.RolloutReconciler(offline_context({}), "Deployment").watch(controller := Mock())
    calls = [*controller.wait_for.mock_calls, *controller.watch.mock_calls]
    assert {core.NAMESPACES.plural, RESOURCE_CLAIM_TEMPLATES.plural} <= {
        call.args[0].resource.plural for call in calls
    }


@pytest.mark.parametrize(("promoted", "kept"), [("new", "new"), ("older", "")])
async def test_promotion_lasts_only_while_its_revision_is_current(rollout, promoted, kept):
    stored = (await rollout.reconcile(PODS)).rollout
    rollout.informers.of(STAGED_ROLLOUTS).set(
        replace(stored, spec=replace(stored.spec, promoted_revision=promoted))
    )
    rollout.writer.update.side_effect = lambda obj, **_: obj
    assert (await rollout.reconcile(PODS)).rollout.spec.promoted_revision == kept


async def test_delayed_progress_is_stored_within_seconds(rollout):
    rollout.clock.return_value = 1000.0
    await rollout.reconcile(PODS)
    assert (await rollout.reconcile([announced("a", "Downloading"), *PODS[1:]])).requeue_after == 3


@cases(
    "pods, writes",
    {
        "downloading": ([announced("a", "Downloading")], 1),
        "deleted for the update": ([announced("a")], 2),
        "lost before its download": ([], 2),
    },
)
async def test_cause_of_the_deletion_of_a_stateful_pod_is_stored_at_once(rollout, pods, writes):
    state = NO_TRIALS | {"owner": owner("StatefulSet")}
    await rollout.reconcile(PODS, **state)
    await rollout.reconcile([*pods, *PODS[1:]], missing=1 - len(pods), **state)
    assert rollout.writer.update.call_count == writes


@cases("second, pinged", {"ready to be recreated": (announced("b"), {"a"}), "downloading": (pod("b"), set())})
async def test_updated_node_is_pinged_only_just_before_the_next_recreation(
    rollout, monkeypatch, second, pinged
):
    (policy,) = policies = rollout.informers.of(ROLLOUT_POLICIES)
    policies.set(replace(policy, spec=replace(policy.spec, soak_seconds=60)))
    monkeypatch.setattr(reconciler.NodePings, "require", require := Mock(return_value=None))
    await rollout.reconcile([pod("a", "new"), second, pod("c")], **NO_TRIALS)
    assert {name for call in require.mock_calls for name in call.args[0]} == pinged


@pytest.mark.parametrize(("waiting", "delay"), [({"a": ""}, 30), ({}, None)])
async def test_wait_for_a_download_on_another_node_is_checked_again(rollout, monkeypatch, waiting, delay):
    monkeypatch.setattr(reconciler.DownloadPods, "sync", AsyncMock(return_value=waiting))
    assert (await rollout.reconcile([announced("a")], owner=owner(policy=""))).requeue_after == delay


async def test_staged_rollout_reports_why_a_pod_has_no_next_node(rollout, monkeypatch):
    monkeypatch.setattr(reconciler.DownloadPods, "sync", AsyncMock(side_effect=[{"a": "offline"}, {"a": ""}]))
    for expected in (["offline"], []):
        assert (await rollout.reconcile(PODS)).requeue_after == 30
        assert [problem.message for problem in rollout.problems.values()] == expected


async def test_pod_whose_last_node_is_gone_after_the_download_is_kept_and_reported(rollout):
    fields = {"owner": owner(policy=""), "new_spec": {"nodeSelector": {"pool": "new"}}}
    assert (await rollout.reconcile([announced("a")], **fields)).held == {"a"}
    (problem,) = rollout.problems.values()
    assert "cannot be scheduled" in problem.message
    rollout.informers.of(core.NODES).set(node("a", labels={"pool": "new"}))
    assert not (await rollout.reconcile([announced("a")], **fields)).held
    assert not rollout.problems


@pytest.mark.parametrize(("stable", "waits"), [("old", True), ("new", False)], ids=["update", "undo"])
async def test_rollback_does_not_wait_for_a_download_on_another_node(rollout, monkeypatch, stable, waits):
    monkeypatch.setattr(reconciler.DownloadPods, "sync", sync := AsyncMock(return_value={}))
    await rollout.reconcile([pod("a", stable)], revision="old", revisions={stable: 1, "old": 2})
    directions = await rollout.reconcile([announced("a")], **NO_TRIALS)
    assert directions.rollout.status.replacements == {"a": "a"}
    assert bool(sync.call_args.args[1]) is waits


async def test_images_for_a_rollback_are_released_with_the_policy(rollout):
    pinned = (await rollout.reconcile(PODS)).pinned(pod("a", "new"))
    assert pod_images_of(pinned).fallbacks
    await rollout.reconcile([pinned], owner=owner(policy=""))
    reconciler.StepWriter.set_images.assert_called_with(pinned, replace(pod_images_of(pinned), fallbacks=()))


@pytest.mark.parametrize(("deleted_at", "count"), [("", 1), ("2026-01-01T00:00:00Z", 0)])
async def test_workload_that_is_being_deleted_gets_no_new_rollout(monkeypatch, deleted_at, count):
    writer = record_writes(monkeypatch, reconciler)
    monkeypatch.setattr(reconciler.ContentKeeper, "prepare", AsyncMock())
    app = replace(owner(), metadata=replace(owner().metadata, deletion_timestamp=deleted_at))
    await reconciler.RolloutReconciler(offline_context({}), "Deployment").prepare(app, Mock())
    assert writer.create.call_count == count


def normal_events(rollout):
    return [call.args[1] for call in rollout.events.normal.mock_calls]


async def test_start_and_end_of_a_rollout_are_announced_once_and_a_pause_is_not(rollout):
    await rollout.reconcile(PODS)
    rollout.clock.return_value += reconciler.STATUS_INTERVAL_SECONDS
    await rollout.reconcile(pods := [pod("a", "new"), *PODS[1:]])
    assert rollout.writer.update.call_count == 2
    await rollout.reconcile(pods, suspension="The Deployment is paused.")
    assert normal_events(rollout) == ["RolloutProgressing"]

    for _ in range(5):
        directions = await rollout.reconcile([pod(name, "new") for name in "abc"])
        if directions.rollout.status.phase == "Complete":
            break
    assert normal_events(rollout) == ["RolloutProgressing", "RolloutProgressing", "RolloutComplete"]


async def test_rollout_of_a_workload_without_replicas_is_announced_as_complete(rollout):
    await rollout.reconcile([])
    assert normal_events(rollout) == ["RolloutComplete"]
