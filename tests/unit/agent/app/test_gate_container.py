"""Tests that the agent's checks for a change on trial require a new container."""

from unittest.mock import AsyncMock, MagicMock

from edgekube.agent.app import assembly, gate_container


async def test_gate_fails_until_a_container_has_run(monkeypatch):
    monkeypatch.setattr(assembly, "joined_brokers", lambda *_: ())
    monkeypatch.setattr(gate_container, "run_once", AsyncMock(side_effect=["it exited", "it exited", ""]))
    agent = MagicMock()
    agent.member.facts = MagicMock(cluster_dns="127.0.0.1", cluster_domain="cluster.local")
    (check,) = (each for each in assembly.health_checks(agent) if each.is_gate_only)
    assert [await check.run() for _ in range(3)] == ["it exited", "it exited", ""]
