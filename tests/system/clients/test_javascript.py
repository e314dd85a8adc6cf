"""The official client for JavaScript, @kubernetes/client-node (`make system-test SUITE=clients`)."""

import os
from pathlib import Path

from tests.support.client_fixtures import _others_leftovers
from tests.support.stream_cluster import cluster
from tests.system.clients.installed import INSTALLED

__all__ = ["_others_leftovers", "cluster"]


async def test_objects_informers_logs_and_exec(cluster):
    # Node.js looks for packages beside the script.
    script = INSTALLED / "client_node.mjs"
    script.write_text(Path(__file__).with_name(script.name).read_text())
    env = {"PATH": os.environ["PATH"], "KUBECONFIG": str(cluster.config)}
    assert (await cluster.run("node", script, env=env, seconds=100)).endswith("done\n")
