"""Tests which volumes count as those of one pod."""

from unittest.mock import Mock

from edgekube.agent.kubelet.local_volumes.handle import NodeVolume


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
                Mock(pods=pods), placement, users=users, send=None, confirm_copy=None, neighbors=volumes.copy
            )
        )
    assert set(volumes[0].siblings()) == set(volumes[1:3])
    for each in volumes:
        each.volume.pods = ""
    assert set(volumes[0].siblings()) == set(volumes[1:3])
