"""What a node's agent keeps in memory: a board may have 512 MiB for everything."""

import subprocess
import sys

SPARED = (
    # Of other programs: the server, joining, the command line's other verbs.
    "aiocoap",
    "aiohttp",
    "cryptography",
    "edgekube.apiserver",
    "edgekube.controllers",
    "edgekube.store",
    "grpc",
    "uvloop",
    # Optional parts of podman-py, requests and pyroute2.
    "pyroute2.iwutil",
    "unittest",
    "chardet",
    "charset_normalizer",
    "rich",
    # Loaded when they are needed: to pull an image, to probe by gRPC, to erase Secrets, to read manifests.
    "edgekube.runtime.podman.images.pull",
    "edgekube.lib.formats.protobuf",
    "grpclib",
    "edgekube.node.volumes.network",
    "h2",
    "sqlite3",
    "yaml",
)
START = f"""
import sys
import edgekube.cli.main, edgekube.cli.machine.agent
edgekube.cli.machine.agent.load_lean_pyroute2()
import edgekube.app.agent.main
from edgekube.runtime.podman.podman_py import load_podman_client
load_podman_client()
print([name for name in {SPARED} if name in sys.modules])
from pyroute2 import IW
"""


def test_the_agent_starts_without_libraries_it_can_do_without():
    said = subprocess.run(
        [sys.executable, "-W", "error", "-c", START], capture_output=True, text=True, check=False
    )
    assert (said.stdout, said.stderr) == ("[]\n", "")
