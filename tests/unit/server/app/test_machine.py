"""Tests the checks of a server's machine."""

import asyncio
from datetime import timedelta
from ipaddress import ip_address, ip_interface

import pytest

from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib import pki
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.clock import utcnow
from edgekube.lib.problems import Problems
from edgekube.server.app import machine
from edgekube.server.ha.state import MemberState, Phase, save_state
from tests.support.boards import file_trees
from tests.support.boards.linux import board
from tests.support.waiting import until


def test_server_checks_its_certificates_and_checks_the_host_unless_an_agent_does(tmp_path, monkeypatch):
    inputs = board(file_trees.pi_without_memory(tmp_path)).check_inputs()
    (tmp_path / "proc/mounts").write_text("/dev/root / ext4 rw 0 0\n")
    monkeypatch.setattr("edgekube.host.board.checks.system.MIN_FREE_BYTES", 1 << 60)
    (tmp_path / "tls").mkdir()
    pki.new_authority("ca", utcnow() - timedelta(days=20000)).save(tmp_path / "tls/ca.crt", tmp_path / "key")

    def reasons(*, has_agent):
        return {each.reason for each in machine.find_host_problems(inputs, tmp_path, has_agent=has_agent)}

    assert reasons(has_agent=True) == {"CertificateExpiring"}
    assert reasons(has_agent=False) >= {"CertificateExpiring", "DiskAlmostFull"}
    assert "MemoryCgroupMissing" not in reasons(has_agent=False)


OLD = "192.168.1.10"


@pytest.mark.parametrize(
    ("settings", "address", "responds", "keys"),
    [
        ({"advertise": OLD}, OLD, False, []),
        ({"advertise": OLD}, "10.0.0.7", False, ["advertise"]),
        ({"advertise": OLD}, "10.0.0.7", True, []),
        ({"advertise": OLD}, "169.254.0.7", False, []),
        ({"advertise": OLD}, "fd00::7", False, []),
        ({"advertise": OLD, "is_advertise_fixed": False}, "10.0.0.7", False, []),
        ({"advertise": "1.1.1.1"}, "10.0.0.7", False, []),
        ({"advertise": "cluster.example.com"}, "10.0.0.7", False, []),
        ({"bind": ("127.0.0.1", OLD)}, "10.0.0.7", True, ["bind"]),
        ({"bind": ("0.0.0.0", OLD), "virtual_ip": OLD}, "10.0.0.7", False, []),
    ],
)
def test_setting_with_a_lost_address_is_named(settings, address, responds, keys):
    found = machine.plan_address_problems(
        ServerOptions(**settings),
        member_address="",
        own={address},
        lan=[ip_address(address)],
        responds=lambda _address: responds,
    )
    assert [each.values["key"] for each in found] == keys


async def test_one_of_several_servers_reports_that_its_address_has_changed(tmp_path, monkeypatch):
    monkeypatch.setattr(machine, "STARTUP_SECONDS", -1)
    monkeypatch.setattr(machine, "find_host_problems", lambda *_, **__: [])
    monkeypatch.setattr(machine, "own_addresses", lambda: {"10.0.0.7"})
    monkeypatch.setattr(machine, "lan_interfaces", lambda: {2: (ip_interface("10.0.0.7/24"),)})
    save_state(ServerPaths(tmp_path), MemberState(phase=Phase.MEMBER, address=OLD))
    problems = Problems()
    checking = asyncio.create_task(machine.check_machine(ServerOptions(data_dir=tmp_path), problems))
    await until(lambda: problems.has("ServerAddressMissing"))
    await cancel_and_wait(checking)
