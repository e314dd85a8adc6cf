"""Tests the checks of a server's machine."""

from datetime import timedelta

from edgekube.lib import pki
from edgekube.lib.clock import utcnow
from edgekube.server.app import machine
from tests.support.boards import file_trees
from tests.support.boards.linux import board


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
