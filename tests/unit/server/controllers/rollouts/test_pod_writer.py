"""Tests the writes with which a rollout carries out its steps."""

import dataclasses
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from edgekube.api.edge import host_changes
from edgekube.api.edge.image_pins import ImagePin, PodImages, pod_images_of
from edgekube.api.edge.pod_config import CONFIG_ANNOTATION, PodConfig, config_of
from edgekube.api.edge.pod_outline import outline_of
from edgekube.api.edge.pod_rollouts import (
    IN_PLACE_ANNOTATION,
    UPDATE_ANNOTATION,
    InPlaceUpdate,
    PodUpdate,
    Replacement,
    encode,
    replacement_of,
    update_of,
)
from edgekube.api.errors import Forbidden, ServiceUnavailable
from edgekube.api.types.core_v1 import ResourceQuota, ResourceQuotaStatus
from edgekube.api.types.meta_v1 import ObjectMeta
from edgekube.server.controllers.rollouts import pod_writer
from edgekube.server.controllers.rollouts.steps import Action, Goal, Step
from edgekube.server.controllers.rollouts.workload import replicas_of
from tests.support.controllers.offline_context import record_writes
from tests.support.rollout_states import TIMES, WINDOW, announced, in_place, owner, pod, successor, workload
from tests.support.tables import cases

GOAL = Goal(revision="new", id="new-0", window=WINDOW)
FULL = Forbidden("exceeded quota", problem_reason="QuotaExceeded")
NO_UPDATE = {UPDATE_ANNOTATION: None, IN_PLACE_ANNOTATION: None}


@pytest.fixture
def writer(monkeypatch):
    return record_writes(monkeypatch, pod_writer)


async def apply(action, pods, *, error=None, goal=GOAL, **fields):
    """Apply a step. Admission raises `error`, or changes the image to app:admitted."""
    client = AsyncMock(create=AsyncMock(return_value=pod("a", "admitted"), side_effect=error))
    described = workload(pods, **fields)
    await pod_writer.StepWriter(client, None, workload=described, **TIMES).apply(
        Step(action, replicas_of(described)[0], goal), may_overlap=True
    )
    assert all(call.kwargs["dry_run"] for call in client.create.mock_calls)


@pytest.mark.parametrize("action", [Action.DOWNLOAD, Action.RECREATE, Action.SWITCH_IN_PLACE])
@pytest.mark.parametrize("error", [Forbidden("denied"), ServiceUnavailable("exceeded quota")])
async def test_pod_is_not_touched_if_its_replacement_would_be_rejected(writer, action, error):
    with pytest.raises(type(error)):
        await apply(action, [pod("a")], error=error)
    assert not writer.mock_calls
    await apply(action, [pod("a")], error=[FULL, pod("a", "admitted")])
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


def patched(writer):
    """Return a pod with the annotations of the last patch."""
    annotations = writer.patch.call_args.args[1]["metadata"]["annotations"]
    return pod("a", annotations={name: text for name, text in annotations.items() if text is not None})


@pytest.mark.parametrize("is_untested", [False, True])
async def test_trial_of_an_untested_revision_checks_the_connection(writer, is_untested):
    await apply(Action.SWITCH, [pod("a")], goal=dataclasses.replace(GOAL, is_untested=is_untested))
    assert replacement_of(writer.create.call_args.args[0]).checks_connection == is_untested


@pytest.mark.parametrize(("may_reboot", "window"), [(False, None), (True, WINDOW)])
async def test_carrier_may_reboot_only_with_permission_and_in_the_window(writer, may_reboot, window):
    goal = dataclasses.replace(GOAL, may_reboot=may_reboot)
    await apply(Action.SWITCH, [pod("a")], goal=goal, new_annotations={host_changes.ANNOTATION: "{}"})
    request = host_changes.request_of(writer.create.call_args.args[0].metadata)
    assert (request.may_reboot, request.window) == (may_reboot, window)


async def test_configuration_changes_with_a_trial_in_place_and_returns_when_it_is_canceled(writer):
    old, new = (PodConfig(copies={"ConfigMap/app": (name,)}) for name in ("old", "new"))
    running = pod("a", annotations={CONFIG_ANNOTATION: old.encode()})
    await apply(Action.SWITCH_IN_PLACE, [running], new_annotations={CONFIG_ANNOTATION: new.encode()})
    assert config_of(patched(writer)).copies == new.copies
    await apply(Action.CANCEL, [patched(writer)])
    assert config_of(patched(writer)) == old


@cases(
    "image, digest, restarts",
    {
        "only a name changes": ("app:old", "1", False),
        "another tag has moved": ("app:old", "2", True),
        "no name changes": ("app:admitted", "1", True),
    },
)
async def test_trial_in_place_restarts_the_pod_for_a_change_that_no_image_name_shows(
    writer, image, digest, restarts
):
    pins = {"old": (ImagePin(image="init", digest="1"),), "new": (ImagePin(image="init", digest=digest),)}
    running = announced("a", spec={"containers": [{"name": "main", "image": image}]}, resourceVersion="7")
    await apply(Action.SWITCH_IN_PLACE, [running], pins_of=lambda revision, _node: pins[revision])
    assert bool(config_of(patched(writer)).version) == restarts
    assert update_of(patched(writer)).pins == pins["new"]


DENIED = Forbidden("denied", problem_reason="PolicyDenied")


@cases(
    "new, old, is_kept",
    {
        "webhook denies the new version": (DENIED, pod("a"), True),
        "webhook denies every preview": (DENIED, DENIED, False),
        "both versions are forbidden": (Forbidden("denied"), Forbidden("denied"), True),
    },
)
@pytest.mark.usefixtures("writer")
async def test_pod_without_a_policy_is_kept_only_if_admission_will_reject_its_replacement(new, old, is_kept):
    app = workload([pod("a")], owner=owner(policy=""))
    (replica,) = replicas_of(app)
    subject = pod_writer.StepWriter(
        AsyncMock(create=AsyncMock(side_effect=[new, old])), None, workload=app, **TIMES
    )
    await subject.preview(replica, GOAL)
    assert bool(await subject.rejection(replica, GOAL)) == is_kept


@pytest.mark.parametrize("is_recovery", [False, True])
@pytest.mark.usefixtures("writer")
async def test_quota_that_is_too_small_stops_an_update_but_not_a_rollback(is_recovery):
    app = workload([pod("a")])
    (replica,) = replicas_of(app)
    limit = {"pods": "0"}
    quota = ResourceQuota(
        metadata=ObjectMeta(name="none"), status=ResourceQuotaStatus(hard=limit, used=limit)
    )
    client = AsyncMock(create=AsyncMock(side_effect=[FULL, pod("a", "new")]))
    client.list.return_value.items = [quota]
    subject = pod_writer.StepWriter(client, None, workload=app, **TIMES)
    goal = dataclasses.replace(GOAL, is_recovery=is_recovery)
    await subject.preview(replica, goal)
    for _ in range(2):
        assert ("exceeded quota: none" in await subject.rejection(replica, goal)) != is_recovery
    assert client.list.await_count == (0 if is_recovery else 1)


async def test_images_for_a_rollback_are_stored_or_the_outage_is_raised(writer):
    subject = pod_writer.StepWriter(None, None, workload=workload([]), **TIMES)
    images = PodImages(fallbacks=(ImagePin(image="app:old"),))
    writer.patch.side_effect = [ServiceUnavailable("no store"), None]
    with pytest.raises(ServiceUnavailable):
        await subject.set_images(pod("a"), images)
    await subject.set_images(pod("a"), images)
    assert pod_images_of(patched(writer)) == images


async def test_outage_of_the_api_does_not_count_as_a_preview_without_a_policy(writer):
    with pytest.raises(ServiceUnavailable):
        await apply(Action.DOWNLOAD, [pod("a")], error=ServiceUnavailable("no store"), owner=owner(policy=""))
    await apply(Action.DOWNLOAD, [pod("a")], error=DENIED, owner=owner(policy=""))
    writer.patch.assert_called_once()


@pytest.mark.parametrize(("namespace", "expected"), [("kube-system", False), ("default", True)])
async def test_carrier_leaves_the_check_of_the_connection_to_its_machine(writer, namespace, expected):
    new = pod("created", "new", annotations={host_changes.ANNOTATION: "{}"})
    new = replace(new, metadata=replace(new.metadata, namespace=namespace))
    app = dataclasses.replace(workload([pod("a")]), new_pod=lambda *_: new)
    step = Step(Action.SWITCH, replicas_of(app)[0], dataclasses.replace(GOAL, is_untested=True))
    await pod_writer.StepWriter(None, None, workload=app, **TIMES).apply(step)
    assert replacement_of(writer.create.call_args.args[0]).checks_connection is expected
