"""Tests the stream with which a changed node proves that it can serve SSH."""

from unittest.mock import AsyncMock, MagicMock, patch

import pytest

from edgekube.agent.app import assembly
from edgekube.lib import health_checks
from tests.support.ports import free_port

KUBELET = "edgekube.agent.kubelet"


def start_check(harness, ports):
    """Return the check of an offline agent on a machine that has no SSH server and no host keys."""
    harness.settings = {"ssh_ports": ports, "ssh_host_key_dir": harness.folder / "missing"}
    harness.reporter.offline = True
    harness.start()
    agent = MagicMock(kubelet=harness.kubelet, config=harness.config())
    agent.member.facts = MagicMock(cluster_dns="127.0.0.1", cluster_domain="cluster.local")
    with patch.object(assembly, "joined_brokers"):
        (check,) = (each for each in assembly.health_checks(agent) if each.problem.reason == "SshFailing")
    return check


@pytest.mark.parametrize(
    ("target", "fault", "cause"),
    [
        ("gate_ssh.Frame.encode", lambda _frame: b"", "cannot read its own frames"),
        ("streams.NODE_SSH", "other", "does not recognize the request"),
        ("ssh._read_host_keys", lambda _folder: [], "does not send the host keys"),
        ("ssh.connect_to_localhost", AsyncMock(side_effect=OSError("injected")), "injected"),
        ("ssh.relay_socket", AsyncMock(), "does not relay the data"),
    ],
)
async def test_gate_fails_only_while_the_code_of_the_agent_is_broken(harness, target, fault, cause):
    check = start_check(harness, (free_port(),))
    with patch(f"{KUBELET}.{target}", fault):
        problem = await health_checks._run(check)
    assert problem.fails_gate
    assert cause in problem.message
    assert await health_checks._run(check) is None
    assert not list(harness.folder.rglob("*gate*"))


async def test_gate_ignores_broken_code_if_ssh_is_turned_off(harness):
    with patch(f"{KUBELET}.ssh.relay_socket", AsyncMock()):
        assert await health_checks._run(start_check(harness, ())) is None


async def test_gate_passes_if_a_firewall_blocks_the_loopback_interface(harness):
    check = start_check(harness, (free_port(),))
    with patch("asyncio.open_connection", side_effect=ConnectionRefusedError):
        assert await health_checks._run(check) is None
    with patch(f"{KUBELET}.ssh.relay_socket", AsyncMock()):
        assert await health_checks._run(check), "the skipped test has counted as a proof"
