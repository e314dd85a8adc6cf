"""Tests the writes with which a rollout carries out its steps."""

from unittest.mock import AsyncMock

import pytest

from edgekube.api.edge.pod_outline import outline_of
from edgekube.api.edge.pod_rollouts import (
    IN_PLACE_ANNOTATION,
    UPDATE_ANNOTATION,
    InPlaceUpdate,
    PodUpdate,
    Replacement,
    encode,
    replacement_of,
)
from edgekube.api.errors import Forbidden, ServiceUnavailable
from edgekube.server.controllers.rollouts import pod_writer
from edgekube.server.controllers.rollouts.steps import Action, Goal, Step
from edgekube.server.controllers.rollouts.workload import replicas_of
from tests.support.controllers.offline_context import record_writes
from tests.support.rollout_states import TIMES, WINDOW, in_place, pod, successor, workload

GOAL = Goal(revision="new", id="new-0", window=WINDOW)
NO_UPDATE = {UPDATE_ANNOTATION: None, IN_PLACE_ANNOTATION: None}


@pytest.fixture
def writer(monkeypatch):
    return record_writes(monkeypatch, pod_writer)


async def apply(action, pods, *, error=None, **fields):
    """Apply a step. Admission raises `error`, or changes the image to app:admitted."""
    client = AsyncMock(create=AsyncMock(return_value=pod("a", "admitted"), side_effect=error))
    described = workload(pods, **fields)
    await pod_writer.StepWriter(client, None, workload=described, **TIMES).apply(
        Step(action, replicas_of(described)[0], GOAL), may_overlap=True
    )
    assert all(call.kwargs["dry_run"] for call in client.create.mock_calls)


@pytest.mark.parametrize("action", [Action.DOWNLOAD, Action.RECREATE, Action.SWITCH_IN_PLACE])
@pytest.mark.parametrize("error", [Forbidden("denied"), ServiceUnavailable("exceeded quota")])
async def test_pod_is_not_touched_if_its_replacement_would_be_rejected(writer, action, error):
    with pytest.raises(type(error)):
        await apply(action, [pod("a")], error=error)
    assert not writer.mock_calls
    await apply(action, [pod("a")], error=Forbidden("exceeded quota", problem_reason="QuotaExceeded"))
    assert len(writer.mock_calls) == 1


@pytest.mark.parametrize("surges", [False, True])
async def test_successor_overlaps_with_its_predecessor_only_if_the_strategy_allows_it(writer, surges):
    await apply(Action.SWITCH, [pod("a")], surges=surges)
    (created,) = writer.create.call_args.args
    assert created.spec.node_name == "a"
    assert replacement_of(created) == Replacement(name="a", uid="a", id="new-0", overlap=surges, **TIMES)
    writer.delete.assert_not_called()


@pytest.mark.parametrize(("action", "deleted"), [(Action.COMMIT, "a"), (Action.CANCEL, "a-next")])
async def test_end_of_a_trial_deletes_one_of_the_two_pods(writer, action, deleted):
    await apply(action, [pod("a"), successor("a")])
    assert [call.args[0].metadata.name for call in writer.delete.mock_calls] == [deleted]


async def test_images_change_in_the_same_write_that_starts_or_cancels_their_trial(writer):
    await apply(Action.SWITCH_IN_PLACE, [pod("a")])
    await apply(Action.CANCEL, [in_place("a", "RolledBack")])
    trial = {
        IN_PLACE_ANNOTATION: encode(InPlaceUpdate(id="new-0", previous_images={"main": "app:old"}, **TIMES))
    }
    assert [call.args[1] for call in writer.patch.mock_calls] == [
        {
            "metadata": {"uid": "a", "annotations": annotations},
            "spec": {"containers": [{"name": "main", "image": image}]},
        }
        for annotations, image in ((trial, "app:admitted"), (NO_UPDATE, "app:old"))
    ]


async def test_commit_in_place_keeps_the_pod_and_gives_it_the_new_revision(writer):
    await apply(Action.COMMIT, [in_place("a", "Committed")])
    (call,) = writer.mock_calls
    assert call.args[1] == {
        "metadata": {"uid": "a", "annotations": NO_UPDATE, "labels": {"controller-revision-hash": "new"}}
    }


def test_download_covers_every_image_of_the_new_pod():
    spec = {
        "initContainers": [{"name": "init", "image": "init", "imagePullPolicy": "Always"}],
        "volumes": [{"name": "model", "image": {"reference": "model", "pullPolicy": "Never"}}],
        "imagePullSecrets": [{"name": "login"}],
    }
    assert pod_writer.pod_update(pod("a", "new", spec=spec), GOAL) == PodUpdate(
        id="new-0",
        images=("init", "app:new", "model"),
        always_pull=("init",),
        never_pull=("model",),
        pull_secrets=("login",),
        outlines=(outline_of(pod("a", "new", spec=spec).spec),),
        window=WINDOW,
    )
