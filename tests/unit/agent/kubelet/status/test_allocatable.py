"""Test how much memory a node offers to pods, and when it evicts them, with the default settings."""

import pytest

from edgekube.agent.kubelet.eviction.plan import Observation, is_met
from edgekube.agent.kubelet.status.allocatable import NodeResources, allocatable_resources
from edgekube.config.kubelet import KubeletConfig
from edgekube.config.node_options import NodeOptions, reservations
from edgekube.testing.board import FakeBoard


@pytest.mark.parametrize(
    ("options", "runs_server", "expected"),
    [
        (NodeOptions(), True, "51Mi"),
        (NodeOptions(), False, "163Mi"),
        (NodeOptions(kube_reserved={"cpu": "100m"}), False, "163Mi"),
        (NodeOptions(kube_reserved={"memory": "0"}, system_reserved={"memory": "21Mi"}), True, "350Mi"),
    ],
)
def test_512_mb_board_offers_pods_only_the_memory_that_is_not_reserved(options, runs_server, expected):
    reserved = reservations(options, runs_server=runs_server)
    found = allocatable_resources({"memory": "421Mi"}, reserved, options.eviction.thresholds())
    assert found == {"memory": expected}


@pytest.mark.parametrize(("percent_used", "evicts"), [(86, False), (94, False), (96, True)])
def test_pods_are_evicted_above_95_percent_disk_usage_and_images_are_removed_earlier(percent_used, evicts):
    options = NodeOptions()
    disk = dict.fromkeys(("nodefs.available", "imagefs.available"), Observation(100 - percent_used, 100))
    assert any(is_met(threshold, disk) for threshold in options.eviction.thresholds()) is evicts
    assert options.image_gc.high < percent_used


def test_capacity_follows_a_file_system_that_grows_after_the_start(tmp_path):
    board = FakeBoard()
    config = KubeletConfig(node_name="barn", node_ip="", data_dir=tmp_path)
    resources = NodeResources(config=config, board=board, facts=board.facts())
    for size in (2, 64):
        board.set_stats(disk_capacity=size << 30)
        assert resources.measure_capacity()["ephemeral-storage"] == f"{size}Gi"
