"""The official client for JavaScript, @kubernetes/client-node (`make clients`)."""

import os
from pathlib import Path

from clients.test_streams import cluster
from clients.with_ansible import INSTALLED

__all__ = ["cluster"]


async def test_objects_informers_logs_and_exec(cluster):
    # Node.js looks for packages beside the script.
    script = INSTALLED / "client_node.mjs"
    script.write_text(Path(__file__).with_name(script.name).read_text())
    env = {"PATH": os.environ["PATH"], "KUBECONFIG": str(cluster.config)}
    assert (await cluster.run("node", script, env=env, seconds=100)).endswith("done\n")
