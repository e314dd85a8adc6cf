"""Tests that a replaced server stops, and that only its real successor can cause that."""

from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from edgekube.agent.joining import node_cleanup
from edgekube.agent.joining.enroll_process import leave_if_replaced
from edgekube.config.options import AgentOptions
from edgekube.config.paths import AgentPaths, ServerPaths
from edgekube.lib.problems import ProblemError
from edgekube.server.snapshots import succession
from edgekube.server.snapshots.succession import Succession
from tests.support.joining import FACTS


@pytest.mark.parametrize("is_running", [False, True])
async def test_server_and_its_pods_stop_permanently_when_a_holder_has_taken_over(
    tmp_path, monkeypatch, is_running
):
    agent = AgentPaths(tmp_path / "agent")
    options = AgentOptions(token_file=agent.local_server.node_token)
    old = Succession(agent.local_server, 6443)
    await old.save_holders({"pi2": "192.0.2.1"})
    # A stolen node has the cluster's settings, which must not be enough.
    fetch = AsyncMock(return_value=msgspec.json.encode(old.add_to(FACTS)))
    monkeypatch.setattr(succession, "_fetch_predecessors", fetch)
    monkeypatch.setattr(succession, "PROBE_INTERVAL_SECONDS", 0)
    monkeypatch.setattr(node_cleanup, "clear_node", clear_node := Mock())
    await old.prepare()
    leave_if_replaced(options, agent)

    new = Succession(ServerPaths(tmp_path / "new"), 6443)
    new.record = old.record.successor()
    assert new.add_to(FACTS).replaced_servers == (old.add_to(FACTS).server_id,)
    fetch.return_value = (await new.route.handler(None)).body
    with pytest.raises(ProblemError, match="pi2 has taken over"):
        await (old.watch(lambda _node: False) if is_running else old.prepare())
    fetch.return_value = b""
    with pytest.raises(ProblemError, match="pi2 has taken over"):
        await Succession(agent.local_server, 6443).prepare()
    with pytest.raises(ProblemError, match="pods on this machine were stopped"):
        leave_if_replaced(options, agent)
    clear_node.assert_called_once()
