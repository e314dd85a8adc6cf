"""Tests that the Ansible collection manages three servers without stopping two at once.

The servers are systemd-nspawn machines. The tests run in order, and each starts from the state that the
previous one left.
"""

import json
import sys
from itertools import pairwise
from pathlib import Path

import pytest

from tests.support.machines.bundles import broken_package, bundle_of, current_package, previous_package
from tests.support.machines.images import RUNTIME, Image
from tests.support.machines.laptop import Laptop, invocation, version_of
from tests.support.machines.nspawn import Lan, Machine

pytestmark = pytest.mark.timeout(3600)

LAN = Lan("ansible-servers")
FIRST, SECOND, THIRD = SERVERS = [Machine(LAN, name) for name in ("s1", "s2", "s3")]
ETCD = ("etcd-server",)
ALL_READY = {server.name: "Ready" for server in SERVERS}


def flash(server):
    LAN.create(server.name, Image("trixie", RUNTIME), host=10 + SERVERS.index(server), repository=False)
    server.require_sudo_password()
    server.start()


@pytest.fixture(scope="module")
def laptop(tmp_path_factory):
    with LAN:
        for server in SERVERS:
            flash(server)
        control_node = Laptop(LAN, tmp_path_factory.mktemp("laptop"))
        control_node.signed(bundle_of(current_package(), control_node.home / "bundle", included=ETCD))
        control_node.set_up(SERVERS, [], edgekube_keyring=str(control_node.home / "key.gpg"))
        yield control_node


def voters(laptop):
    members = json.loads(laptop.run("edgekube", "admin", "etcd", "list", "-o", "json"))["items"]
    return sorted(member["name"] for member in members if member["voter"] and member["healthy"])


def last_downtime(server):
    """Return when the server's service last stopped and when it became ready again.

    Both times are in microseconds on the monotonic clock, which all the machines share.
    """
    show = "systemctl show edgekube-server --value -p Active{}TimestampMonotonic"
    return [int(server.run(show.format(edge))) for edge in ("Exit", "Enter")]


def test_main_ansible_playbook_creates_three_voting_etcd_members(laptop):
    bundle = bundle_of(previous_package(), laptop.home / "previous", included=ETCD)
    laptop.play("site", airgap_dir=laptop.signed(bundle))
    assert voters(laptop) == ["s1", "s2", "s3"]
    assert laptop.nodes() == ALL_READY


def test_ansible_upgrade_restarts_one_server_at_a_time_and_loses_no_api_write(laptop):
    laptop.shorten_waves()
    with laptop.popen(
        sys.executable, Path(__file__).with_name("writer.py"), *(each.address for each in SERVERS)
    ) as writer:
        laptop.play("upgrade", edgekube_timeout=60)
        written = json.loads(writer.communicate()[0])
    assert all(
        0 < earlier[0] < earlier[1] < later[0] for earlier, later in pairwise(map(last_downtime, SERVERS))
    )
    stored = laptop.kubectl("get", "configmaps", "-o", "jsonpath={.items[*].metadata.name}").split()
    assert set() < set(written["names"]) <= set(stored)
    print(f"{len(written['names'])} writes, none lost, longest gap {written['longest_gap']:.1f} s")


def test_upgrade_to_broken_version_is_rolled_back_and_stops_after_first_server(laptop, tmp_path):
    before = [(version_of(server), invocation(server, "server")) for server in (SECOND, THIRD)]
    bundle = bundle_of(broken_package(tmp_path), laptop.home / "broken", included=ETCD)
    run = laptop.play("upgrade", airgap_dir=laptop.signed(bundle), edgekube_timeout=20, fails=True)
    assert "Node s1 failed: The new version did not start" in " ".join(run.output.split())
    assert version_of(FIRST) == version_of(SECOND) != "99"
    assert [(version_of(server), invocation(server, "server")) for server in (SECOND, THIRD)] == before
    laptop.kubectl(f"--server=https://{SECOND.address}:6443", "create", "configmap", "meanwhile")


def test_ansible_adds_the_first_server_back_to_the_cluster_after_its_os_is_reinstalled(laptop):
    FIRST.destroy()
    flash(FIRST)
    assert laptop.play("site", edgekube_replace=True, node=FIRST.address).changed.keys() == {FIRST.address}
    assert voters(laptop) == ["s1", "s2", "s3"]
    laptop.kubectl("get", "configmap", "meanwhile")


def test_remove_node_playbook_removes_powered_off_server(laptop):
    THIRD.power_off()
    laptop.play("remove_node", node=THIRD.address, allow_ungraceful_removal=True)
    assert "s3" not in laptop.run("edgekube", "admin", "etcd", "list")
    assert laptop.nodes().keys() == {"s1", "s2"}
