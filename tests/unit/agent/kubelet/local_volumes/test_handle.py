"""Tests which volumes count as those of one pod."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from edgekube.agent.kubelet.local_volumes.handle import NodeVolume
from edgekube.api.edge.local_volumes import LocalVolumeStatus
from edgekube.api.types import meta_v1
from edgekube.server.hub.downlink.node_view import SENT_FIELDS
from tests.support.controllers.local_volumes import volume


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
