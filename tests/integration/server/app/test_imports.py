"""Tests that the server imports no unnecessary modules, because it may share a small board with an agent."""

import subprocess
import sys

UNNEEDED_MODULES = (
    # Used only by the agent.
    "edgekube.agent.kubelet.kubelet",
    "edgekube.agent.link",
    "podman",
    # Optional parts of pyroute2.
    "pyroute2.iwutil",
    "unittest",
    # Imported on demand for etcd, clouds, metrics and manifests.
    "grpclib",
    "libcloud",
    "prometheus_client",
    "yaml",
)
STARTUP_SCRIPT = f"""
import sys
import edgekube.cli.main, edgekube.cli.machine.server
edgekube.cli.machine.server.load_lean_pyroute2()
import edgekube.server.app.main
print([name for name in {UNNEEDED_MODULES} if name in sys.modules])
"""


def test_server_starts_without_importing_optional_modules():
    output = subprocess.check_output([sys.executable, "-c", STARTUP_SCRIPT], text=True)
    assert output == "[]\n"
