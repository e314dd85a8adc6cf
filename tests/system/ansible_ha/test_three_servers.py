"""Three servers under the collection: never two of them down at once. Each test begins where the last ended."""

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
        made = Laptop(LAN, tmp_path_factory.mktemp("laptop"))
        bundle_of(current_package(), made.home / "bundle", included=ETCD)
        made.set_up(SERVERS, [])
        yield made


def voters(laptop):
    members = json.loads(laptop.run("edgekube", "etcd", "member-list", "-o", "json"))["members"]
    return sorted(member["name"] for member in members if member["voter"] and member["healthy"])


def last_downtime(server):
    """Return when its service stopped and when it was ready again, by the clock that all machines share."""
    show = "systemctl show edgekube-server --value -p Active{}TimestampMonotonic"
    return [int(server.run(show.format(edge))) for edge in ("Exit", "Enter")]


def test_site_makes_three_voters(laptop):
    laptop.play("site", airgap_dir=bundle_of(previous_package(), laptop.home / "previous", included=ETCD))
    assert voters(laptop) == ["s1", "s2", "s3"]
    assert laptop.nodes() == ALL_READY


def test_a_new_version_reaches_one_server_at_a_time_and_no_write_is_lost(laptop):
    with laptop.popen(
        sys.executable, Path(__file__).with_name("writer.py"), *(each.address for each in SERVERS)
    ) as writer:
        laptop.play("site")
        written = json.loads(writer.communicate()[0])
    assert all(
        0 < earlier[0] < earlier[1] < later[0] for earlier, later in pairwise(map(last_downtime, SERVERS))
    )
    stored = laptop.kubectl("get", "configmaps", "-o", "jsonpath={.items[*].metadata.name}").split()
    assert set() < set(written["names"]) <= set(stored)
    print(f"{len(written['names'])} writes, none lost, longest gap {written['longest_gap']:.1f} s")


def test_a_broken_version_stops_at_the_first_server(laptop, tmp_path):
    before = [(version_of(server), invocation(server, "server")) for server in (SECOND, THIRD)]
    bundle = bundle_of(broken_package(tmp_path), laptop.home / "broken", included=ETCD)
    laptop.play("upgrade", airgap_dir=bundle, edgekube_timeout=20, fails=True)
    assert version_of(FIRST) == "99"
    assert [(version_of(server), invocation(server, "server")) for server in (SECOND, THIRD)] == before
    laptop.kubectl(f"--server=https://{SECOND.address}:6443", "create", "configmap", "meanwhile")


def test_the_first_server_with_a_blank_card_joins_the_others(laptop):
    FIRST.destroy()
    flash(FIRST)
    assert laptop.play("site", edgekube_replace=True).changed.keys() == {FIRST.address}
    assert voters(laptop) == ["s1", "s2", "s3"]
    laptop.kubectl("get", "configmap", "meanwhile")


def test_a_dead_server_is_removed(laptop):
    THIRD.power_off()
    laptop.play("remove_node", node=THIRD.address, allow_ungraceful_removal=True)
    assert "s3" not in laptop.run("edgekube", "etcd", "member-list")
    assert laptop.nodes().keys() == {"s1", "s2"}
