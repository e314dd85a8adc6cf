"""Tests the deletion of unused PushedImages."""

import msgspec
import pytest

from edgekube.api.edge.pushed_images import PushedImage, PushedImageSpec, PushedImageStatus, pushed_image_name
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import batch_v1 as batch
from edgekube.api.types import meta_v1
from edgekube.lib.clock import format_time
from edgekube.server.controllers.pushed_image_gc import names_used_by, plan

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
        pushed("tool:newest", pushed_days=30, unused_days=30),
    ]
    changes = plan(images, {pushed_image_name("app:used-again")}, now=NOW)
    assert [each.spec.image for each in changes.deletions] == ["app:expired"]
    assert {each.spec.image: each.status.unused_since for each in changes.updates} == {
        "app:used-again": "",
        "app:newest": "1970-04-11T00:00:00Z",
    }


@pytest.mark.parametrize(
    ("resource", "fields"),
    [
        (apps.REPLICA_SETS, {"spec": {"replicas": 0, "selector": {}, "template": TEMPLATE}}),
        (apps.CONTROLLER_REVISIONS, {"data": {"spec": {"template": TEMPLATE}}}),
        (batch.CRON_JOBS, {"spec": {"schedule": "@yearly", "jobTemplate": {"spec": {"template": TEMPLATE}}}}),
    ],
)
def test_workloads_and_revisions_without_pods_keep_their_images(resource, fields):
    assert names_used_by(resource, msgspec.convert(fields, resource.type)) == {pushed_image_name("app:1")}
