"""Tests for how long the data of a deleted volume is kept."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from edgekube.api.edge.local_volumes import SavedClaim
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import Key
from edgekube.server.controllers.volumes.local_volumes import controller
from edgekube.server.controllers.volumes.local_volumes.plan import plan
from edgekube.server.controllers.volumes.local_volumes.retention import recovery_status
from tests.support.controllers.local_volumes import CLAIM, TIME, persistent_volume, roles_in, state, volume
from tests.support.controllers.offline_context import offline_context, record_writes

KEY = Key("", "pvc-1")
KEPT = {"a": "Primary", "b": "Standby"}


def protected(policy="Delete", **spec):
    current = volume(**{"isProtected": True} | spec)
    return replace(current, status=replace(current.status, claim=SavedClaim(reclaim_policy=policy)))


@pytest.mark.parametrize(
    ("spec", "is_kept"), [({}, True), ({"isProtected": False}, False), ({"isEphemeral": True}, False)]
)
def test_only_a_protected_volume_outlives_its_persistent_volume(spec, is_kept):
    planned = plan(state(protected(**spec))).spec
    assert (roles_in(planned) == KEPT, planned.retention is not None) == (is_kept, is_kept)


def test_reclaim_policy_retain_has_no_time_limit():
    assert plan(state(protected("Retain"))).spec.retention.hours is None
    assert roles_in(plan(state(protected(retention={"since": TIME}))).spec) == KEPT


def test_new_persistent_volume_ends_the_retention_even_in_its_last_moment():
    expired = protected(retention={"since": TIME, "hours": 0})
    planned = plan(state(expired, persistent=persistent_volume())).spec
    assert (planned.retention, roles_in(planned)) == (None, KEPT)


async def test_data_is_deleted_after_a_week_of_running_time_whatever_the_date_is(monkeypatch):
    tick = Mock(return_value=0)
    clock = Mock(return_value=1)
    context = offline_context({LOCAL_VOLUMES: [protected()]}, tick=tick, clock=clock)
    volumes = context.informers.of(LOCAL_VOLUMES)

    def store(obj, **_options):
        volumes.delete(KEY)  # The cache ignores an update with the same resourceVersion.
        volumes.set(obj)
        return obj

    record_writes(monkeypatch, controller).update.side_effect = store
    reconciler = controller.LocalVolumeReconciler(context)
    for hour in range(7 * 24 + 1):
        assert roles_in(volumes.get(KEY).spec) == KEPT
        await reconciler.reconcile(KEY)
        if hour == 100:
            reconciler = controller.LocalVolumeReconciler(context)
        assert await reconciler.reconcile(KEY) > 0
        tick.return_value += 3600
        clock.return_value += 10**7
    assert roles_in(volumes.get(KEY).spec) == {"a": "Deleted", "b": "Deleted"}


@pytest.mark.parametrize(("epoch", "paths", "stays"), [(5, ["/1"], True), (5, [], False), (4, ["/1"], False)])
def test_request_to_delete_set_aside_data_ends_with_the_data_or_the_epoch(epoch, paths, stays):
    current = volume(discard={"epoch": epoch, "locations": ["a:/1"]}, reports={"a": {"setAsidePaths": paths}})
    assert bool(plan(state(current, persistent=persistent_volume())).spec.discard) == stays


def test_recovered_volume_gets_a_full_period_after_its_next_deletion():
    current = replace(volume(), status=replace(volume().status, retained_hours=167))
    assert recovery_status(state(current, persistent=persistent_volume())).retained_hours == 0


def test_time_without_a_limit_does_not_count_toward_a_later_limit():
    found = state(protected("Retain", retention={"since": TIME}), uncounted_seconds=3600)
    assert recovery_status(found).retained_hours == 0


def test_last_settings_and_siblings_of_a_claim_outlast_its_deletion():
    persistent = persistent_volume()
    persistent = replace(persistent, spec=replace(persistent.spec, persistent_volume_reclaim_policy="Retain"))
    claim = replace(CLAIM, metadata=replace(CLAIM.metadata, labels={"app": "db"}))
    other = replace(volume(), metadata=replace(volume().metadata, name="pvc-2"))
    status = recovery_status(state(protected("Delete"), persistent=persistent, claim=claim, siblings=[other]))
    assert (status.claim.reclaim_policy, status.claim.labels, status.siblings) == (
        "Retain",
        {"app": "db"},
        ("pvc-2",),
    )
    assert recovery_status(state(replace(volume(), status=status))) == status
