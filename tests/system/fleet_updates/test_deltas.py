"""Test updates of a pushed image with deltas, at a site behind NAT whose two nodes run real containers."""

import pytest

from tests.support.e2e.harness import running_lab
from tests.support.e2e.image_updates import push, run_pod, uplink_bytes
from tests.support.layered_images import busybox_layer, data_of, digest, tar

LAYER_BYTES = 8 << 20
"""More than a metered node downloads at once."""
CHANGED_BYTES = 400_000


def content(version):
    return data_of(version, size=LAYER_BYTES) + data_of(1, size=CHANGED_BYTES, seed=version)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("deltas"), name="ek-deltas", nodes=2, sites=1) as cluster:
        yield cluster


def update(cluster, node, version):
    """Run a version on a node, check its content, and return the bytes at the site's uplink."""
    before = uplink_bytes(cluster.lab, node)
    output = run_pod(cluster, node, f"app:{version}", command=("sha256sum", "/data"), timeout=60)
    assert f"sha256:{output.split()[0]}" == digest(content(version))
    return uplink_bytes(cluster.lab, node) - before


def test_site_downloads_one_delta_and_uses_rebuilt_layer_after_power_cut_in_metered_hours(cluster):
    for version in (1, 2, 3):
        layers = {"ADD busybox": busybox_layer(), "COPY data": tar({"data": content(version)})}
        push(cluster, f"app:{version}", layers)
    assert update(cluster, "node1", 1) > LAYER_BYTES
    update(cluster, "node2", 1)

    assert CHANGED_BYTES < update(cluster, "node1", 2) < LAYER_BYTES / 10
    assert update(cluster, "node2", 2) < CHANGED_BYTES / 2

    cluster.kubectl("annotate", "node", "node1", "edgekube.io/metered-hours=00:00-12:00,12:00-00:00")
    cluster.lab.cut_power("node1")
    cluster.lab.start(["node1"])
    assert update(cluster, "node1", 2) < CHANGED_BYTES
    assert CHANGED_BYTES < update(cluster, "node1", 3) < LAYER_BYTES / 10
