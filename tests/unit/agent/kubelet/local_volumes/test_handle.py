"""Tests which volumes count as those of one pod, and what a volume's handle verifies and reports."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from edgekube.agent.kubelet.local_volumes.disk import DiskState, Identity
from edgekube.agent.kubelet.local_volumes.handle import NodeVolume
from edgekube.agent.kubelet.local_volumes.origin import Origin
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.api.edge.copy_evidence import copy_id
from edgekube.api.edge.local_volumes import BackupAttempt, LocalVolumeStatus, RestoredSibling
from edgekube.api.types import meta_v1
from edgekube.server.hub.downlink.node_view import SENT_FIELDS
from tests.support.controllers.local_volumes import TIME, volume


def test_volumes_are_connected_through_pods_even_while_those_are_replaced():
    users = Mock(pod_uids=lambda volume: frozenset(volume.pods))
    volumes = []
    for pods, role in (
        ("a", "Primary"),
        ("b", "Primary"),
        ("ab", "Primary"),
        ("c", "Primary"),
        ("a", "Standby"),
    ):
        placement = Mock(role=role, path="/volume")
        volumes.append(
            NodeVolume(
                Mock(pods=pods, status=LocalVolumeStatus()),
                placement,
                users=users,
                send=None,
                confirm_copy=None,
                neighbors=volumes.copy,
            )
        )
    assert set(volumes[0].siblings()) == set(volumes[1:3])
    for each in volumes:
        each.volume.pods = ""
    assert set(volumes[0].siblings()) == set(volumes[1:3])


@pytest.mark.parametrize("review", [None, {}])
def test_node_that_never_had_the_pod_learns_the_siblings_from_the_server(review):
    users = Mock(pod_uids=lambda _volume: frozenset())
    volumes = []
    for stored in (
        replace(volume(), status=LocalVolumeStatus(siblings=("log",))),
        replace(volume(review=review), metadata=meta_v1.ObjectMeta(name="log")),
        replace(volume(review={}), metadata=meta_v1.ObjectMeta(name="other")),
    ):
        sent = SENT_FIELDS["edgekube.io/v1/localvolumes"](stored)
        placement = Mock(role="Primary", path="/volume")
        volumes.append(
            NodeVolume(sent, placement, users=users, send=None, confirm_copy=None, neighbors=volumes.copy)
        )
    assert volumes[0].siblings() == [volumes[1]]
    assert volumes[0].must_keep_copy_on("standby") is (review is not None)


def handles(*volumes, send=None, confirm_copy=None):
    """Return the handles of volumes that share a pod on the node a."""
    users = Mock(pod_uids=lambda _volume: frozenset({"db"}))
    found = []
    found.extend(
        NodeVolume(
            each,
            each.spec.placements[0],
            users=users,
            send=send or Mock(),
            confirm_copy=confirm_copy,
            neighbors=found.copy,
        )
        for each in volumes
    )
    return found


@pytest.mark.parametrize(
    ("action", "node", "namespace", "expected"),
    [
        ("UseStandby", "b", "shop", True),
        ("Move", "b", "shop", False),
        ("UseStandby", "c", "shop", False),
        ("UseStandby", "b", "other", False),
    ],
)
def test_copy_is_kept_only_for_a_failover_to_its_node_in_its_namespace(action, node, namespace, expected):
    leaving = volume(claimNamespace=namespace, transition={"action": action, "fromNode": "a", "toNode": node})
    assert handles(volume(), leaving)[0].must_keep_copy_on("b") is expected


@pytest.mark.parametrize(
    ("role", "state", "expected"),
    [("Primary", "Ready", True), ("Primary", "Missing", False), ("Standby", "Ready", False)],
)
def test_consent_for_a_sibling_converts_only_a_primary_with_data(role, state, expected):
    handle, _ = handles(volume(roles={"a": role}), volume(allowsConversion=True))
    handle.report(state=state)
    assert handle.needs_conversion is expected
    assert handle.is_converting is expected


@pytest.mark.parametrize(
    ("fields", "waits"),
    [({}, True), ({"retention": {"since": TIME}}, False), ({"roles": {"a": "Retired"}}, False)],
)
async def test_restored_volume_does_not_wait_for_a_sibling_that_was_deleted_or_has_left(fields, waits):
    data, log = handles(volume(), replace(volume(**fields), metadata=meta_v1.ObjectMeta(name="log")))
    data.origin = Origin(epoch=5, siblings=(RestoredSibling(volume="log", backup="ab12", epoch=5),))
    log.disk.inspect = lambda: DiskState(identity=Identity(volume="log", epoch=4))
    await log.inspect()
    assert bool(data.missed_restores()) is waits


@pytest.mark.parametrize(
    ("fault", "reason"), [({"needs_mount": True}, "mounted again"), ({"was_recreated": True}, "missing")]
)
async def test_empty_mount_point_or_replacement_fails_the_verification_and_wakes_the_worker(fault, reason):
    (handle,) = handles(volume())
    healthy = {"identity": Identity(volume="pvc-1", epoch=5), "has_directory": True}
    handle.disk.inspect = Mock(side_effect=[DiskState(**healthy), DiskState(**healthy, **fault)])
    await handle.verify()
    with pytest.raises(VolumeError, match=reason):
        await handle.verify()
    assert handle.needs_check.is_set()


def test_results_of_the_features_reach_the_server():
    server = Mock()
    (handle,) = handles(volume(), send=server.send, confirm_copy=server.confirm_copy)
    handle.report_backup(BackupAttempt(request="1", state="Failed", message="wrong key"))
    assert "wrong key" in str(server.send.call_args)
    handle.report_images("pull failed")
    assert "pull failed" in str(server.send.call_args)
    handle.confirm_copy("b", 12.0)
    server.confirm_copy.assert_called_once_with(copy_id(handle.volume, "b"), 12.0)
