"""Tests the deletion of unused PushedImages."""

from unittest.mock import Mock

import msgspec
import pytest

from edgekube.api.edge.pushed_images import PushedImage, PushedImageSpec, PushedImageStatus, pushed_image_name
from edgekube.api.errors import StatusError
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import batch_v1 as batch
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.resource import Key
from edgekube.api.types import meta_v1
from edgekube.lib.clock import format_time
from edgekube.server.controllers import pushed_image_gc
from edgekube.server.controllers.pushed_image_gc import plan
from tests.support.controllers.offline_context import offline_context, record_writes

DAY = 86400
NOW = 100 * DAY
TEMPLATE = {"spec": {"containers": [{"name": "main", "image": "app:1"}]}}


def pushed(image, *, pushed_days, unused_days=None):
    return PushedImage(
        metadata=meta_v1.ObjectMeta(namespace="default", name=pushed_image_name(image)),
        spec=PushedImageSpec(
            image=image, digest="sha256:" + "a" * 64, pushed_at=format_time(NOW - pushed_days * DAY)
        ),
        status=PushedImageStatus(
            unused_since="" if unused_days is None else format_time(NOW - unused_days * DAY)
        ),
    )


def test_image_is_deleted_after_a_week_without_use_unless_it_is_the_newest_of_its_repository():
    images = [
        pushed("app:expired", pushed_days=30, unused_days=8),
        pushed("app:recently-used", pushed_days=30, unused_days=6),
        pushed("app:pushed-again", pushed_days=2, unused_days=8),
        pushed("app:used-again", pushed_days=30, unused_days=8),
        pushed("app:newest", pushed_days=1),
        pushed("app:always-used", pushed_days=30),
        pushed("tool:newest", pushed_days=30, unused_days=30),
    ]
    changes = plan(images, set(map(pushed_image_name, ("app:used-again", "app:always-used"))), now=NOW)
    assert [each.spec.image for each in changes.deletions] == ["app:expired"]
    assert {each.spec.image: each.status.unused_since for each in changes.updates} == {
        "app:used-again": "",
        "app:newest": "1970-04-11T00:00:00Z",
    }


def context_with(objects):
    images = [pushed("app:1", pushed_days=30, unused_days=8), pushed("app:2", pushed_days=1)]
    return offline_context({PUSHED_IMAGES: images, **objects}, clock=lambda: NOW)


@pytest.mark.parametrize(("namespace", "is_deleted"), [("default", False), ("other", True)])
@pytest.mark.parametrize(
    ("resource", "fields"),
    [
        (core.PODS, TEMPLATE),
        *(
            (resource, {"spec": {"selector": {}, "template": TEMPLATE}})
            for resource in (
                core.REPLICATION_CONTROLLERS,
                apps.DEPLOYMENTS,
                apps.REPLICA_SETS,
                apps.DAEMON_SETS,
                apps.STATEFUL_SETS,
                batch.JOBS,
            )
        ),
        (apps.CONTROLLER_REVISIONS, {"data": {"spec": {"template": TEMPLATE}}}),
        (apps.CONTROLLER_REVISIONS, {"data": {"volumes": [{"image": {"reference": "app:1"}}]}}),
        (batch.CRON_JOBS, {"spec": {"schedule": "@yearly", "jobTemplate": {"spec": {"template": TEMPLATE}}}}),
    ],
)
async def test_pods_workloads_and_revisions_keep_their_images(
    monkeypatch, resource, fields, namespace, is_deleted
):
    writer = record_writes(monkeypatch, pushed_image_gc)
    user = msgspec.convert({"metadata": {"name": "app", "namespace": namespace}, **fields}, resource.type)
    collector = pushed_image_gc.PushedImageCollector(context_with({resource: [user]}))
    await collector.reconcile("third")
    await collector.reconcile("default")
    assert writer.delete.called is is_deleted


async def test_nothing_is_deleted_while_a_user_of_an_image_may_be_unknown(monkeypatch):
    writer = record_writes(monkeypatch, pushed_image_gc)
    context = context_with({})
    jobs = context.informers.of(batch.CRON_JOBS)
    jobs.quarantined = frozenset({Key("default", "app")})
    with pytest.raises(StatusError):
        await pushed_image_gc.PushedImageCollector(context).reconcile("default")
    writer.delete.assert_not_called()
    monkeypatch.setattr(pushed_image_gc, "Controller", Mock())
    pushed_image_gc.build(context).wait_for.assert_any_call(jobs)


async def test_image_that_is_used_again_gets_a_new_retention_period(monkeypatch):
    writer = record_writes(monkeypatch, pushed_image_gc)
    pod = msgspec.convert({"metadata": {"name": "app", "namespace": "default"}, **TEMPLATE}, core.PODS.type)
    await pushed_image_gc.PushedImageCollector(context_with({core.PODS: [pod]})).reconcile("default")
    writer.update.assert_any_call(pushed("app:1", pushed_days=30), subresource="status")


def rollout_of(*images, namespace="default"):
    digests = [
        {"revision": "1", "image": each, "digest": "sha256:" + "a" * 64, "pushed": True} for each in images
    ]
    tree = {"metadata": {"name": "app", "namespace": namespace}, "status": {"imageDigests": digests}}
    return msgspec.convert(tree, STAGED_ROLLOUTS.type)


def test_new_revision_retains_its_push_without_waiting_for_the_hourly_check(monkeypatch):
    monkeypatch.setattr(pushed_image_gc, "Controller", Mock())
    context = context_with({})
    watches = {
        call.args[0].resource.type: call.args[1] for call in pushed_image_gc.build(context).watch.mock_calls
    }
    assert list(watches[STAGED_ROLLOUTS.type](rollout_of("deleted:1", "app:2"))) == ["default"]
    assert list(watches[PUSHED_IMAGES.type](pushed("app:3", pushed_days=0))) == ["default"]


@pytest.mark.parametrize(("namespace", "is_retained"), [("default", True), ("other", False)])
async def test_retained_pushes_change_only_when_all_rollouts_are_known(monkeypatch, namespace, is_retained):
    writer = record_writes(monkeypatch, pushed_image_gc)
    context = context_with({STAGED_ROLLOUTS: [rollout_of("app:2", namespace=namespace)]})
    collector = pushed_image_gc.PushedImageCollector(context)
    collector.rollouts.quarantined = frozenset({Key("default", "unreadable")})
    with pytest.raises(StatusError):
        await collector.reconcile("default")
    writer.update.assert_not_called()
    collector.rollouts.quarantined = frozenset()
    await collector.reconcile("default")
    assert bool(writer.update.call_args.args[0].status.retained_digests) is is_retained
