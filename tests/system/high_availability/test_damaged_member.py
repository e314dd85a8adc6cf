"""Tests that one of three servers replaces its etcd data when that data is damaged."""

import os

import pytest

from tests.support.e2e.harness import running_lab
from tests.support.e2e.servers import ControlPlane
from tests.support.waiting import eventually
from tests.system.high_availability.workload import CONFIG_MAPS

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]
VALUE = "written-by-the-owner"
REPAIR = "joined the cluster again"


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("bad"), name="bad", servers=3, nodes=1) as cluster:
        control_plane = ControlPlane(cluster)
        control_plane.wait_healthy()
        control_plane.call("", CONFIG_MAPS, "POST", {"metadata": {"name": "kept"}, "data": {"text": VALUE}})
        database = cluster.lab.paths_of("server2").etcd / "member/snap/db"
        eventually(
            lambda: VALUE.encode() in database.read_bytes(), "etcd has committed the value to its file"
        )
        yield control_plane


def change_value(member):
    database = member / "snap/db"
    content = database.read_bytes()
    assert VALUE.encode() in content
    database.write_bytes(content.replace(VALUE.encode(), b"W" + VALUE.encode()[1:]))


def change_log(member):
    with next(member.glob("wal/*.wal")).open("r+b") as log:
        log.seek(4096)
        log.write(b"damaged")


def truncate_database(member):
    os.truncate(member / "snap/db", 5 * 4096)


def repairs(control_plane):
    return {name: control_plane.log(name).count(REPAIR) for name in control_plane.names}


@pytest.mark.parametrize(
    ("server", "damage"), [("server2", change_value), ("server3", change_log), ("server1", truncate_database)]
)
def test_server_with_damaged_etcd_data_copies_it_from_the_others(control_plane, server, damage):
    lab = control_plane.lab
    expected = repairs(control_plane)
    expected[server] += 1
    lab.disk(server).sync()
    lab.power(server, "off")
    damage(lab.paths_of(server).etcd / "member")
    lab.power(server, "on")

    def is_repaired():
        served = control_plane.attempt(server, f"{CONFIG_MAPS}/kept")
        assert served is None or served["data"] == {"text": VALUE}
        return served and repairs(control_plane)[server] == expected[server]

    eventually(is_repaired, f"{server} has replaced its data", 150, interval=0.5)
    control_plane.wait_healthy()
    assert repairs(control_plane) == expected


def test_server_with_intact_etcd_data_keeps_it_after_a_power_cut(control_plane):
    before = repairs(control_plane)
    control_plane.lab.power("server2", "off")
    control_plane.lab.power("server2", "on")
    control_plane.wait_healthy()
    assert repairs(control_plane) == before
