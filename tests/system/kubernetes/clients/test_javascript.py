"""Tests the API server with the official JavaScript client, @kubernetes/client-node."""

import os
from pathlib import Path

from tests.support.client_fixtures import _ignore_leaked_client_sockets
from tests.support.stream_cluster import cluster
from tests.system.kubernetes.clients.installed import INSTALLED

__all__ = ["_ignore_leaked_client_sockets", "cluster"]


async def test_javascript_client_can_use_objects_informers_logs_and_exec(cluster):
    # Node.js resolves packages relative to the script, so copy the script next to them.
    script = INSTALLED / "client_node.mjs"
    script.write_text(Path(__file__).with_name(script.name).read_text())
    env = {"PATH": os.environ["PATH"], "KUBECONFIG": str(cluster.config)}
    assert (await cluster.run("node", script, env=env, seconds=100)).endswith("done\n")
