"""Tests that the agent imports no unnecessary libraries, because a board may have only 512 MiB of memory."""

import subprocess
import sys

UNNEEDED_MODULES = (
    # Used only with a wss:// URL.
    "wsproto",
    # Used only by the server, by joining a cluster, or by other CLI commands.
    "aiocoap",
    "aiohttp",
    "cryptography",
    "edgekube.apiserver",
    "edgekube.client.rest",
    "edgekube.lib.problems.catalog",
    "edgekube.server",
    "grpc",
    "uvloop",
    # Optional parts of podman-py, requests and pyroute2.
    "pyroute2.iwutil",
    "unittest",
    "chardet",
    "charset_normalizer",
    "rich",
    # Imported on demand to pull an image, update a pod, run a gRPC probe or read manifests.
    "edgekube.host.runtime.podman.images.pull",
    "edgekube.lib.formats.protobuf",
    "grpclib",
    "edgekube.agent.kubelet.rollouts",
    "edgekube.agent.kubelet.volumes.network",
    "h2",
    "sqlite3",
    "yaml",
    # Imported for NetworkPolicies, load balancer addresses, image archives, static pods and logs.
    "edgekube.agent.network.policies.plan",
    "edgekube.host.network.nftables.policy_layout",
    "edgekube.host.network.neighbors.packet_socket",
    "edgekube.lib.oci.saved_images",
    "edgekube.lib.formats.yaml",
    "edgekube.agent.kubelet.log.reader",
)
STARTUP_SCRIPT = f"""
import sys
import edgekube.cli.main, edgekube.cli.machine.agent
edgekube.cli.machine.agent.load_lean_pyroute2()
import edgekube.agent.app.main
from edgekube.host.runtime.podman.client import load_podman_client
load_podman_client()
print([name for name in {UNNEEDED_MODULES} if name in sys.modules])
from pyroute2 import IW
"""


def test_agent_starts_without_importing_optional_libraries():
    result = subprocess.run(
        [sys.executable, "-W", "error", "-c", STARTUP_SCRIPT], capture_output=True, text=True, check=False
    )
    assert (result.stdout, result.stderr) == ("[]\n", "")
