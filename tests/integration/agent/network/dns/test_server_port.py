"""Tests that a local user cannot take the port for pod DNS queries while the agent restarts."""

import subprocess
import sys

import pytest

from edgekube.api.edge.dns import DNS_LISTEN_PORT

pytestmark = pytest.mark.attack("user", "hijacks pods' DNS queries from a local account on a node")


@pytest.mark.root
def test_unprivileged_user_cannot_bind_dns_listen_port():
    program = (
        "import os, socket; os.setuid(65534); socket.socket(type=socket.SOCK_DGRAM).bind(('', "
        f"{DNS_LISTEN_PORT}))"
    )
    result = subprocess.run(
        ["unshare", "--net", sys.executable, "-Sc", program], capture_output=True, text=True, check=False
    )
    assert "[Errno 13]" in result.stderr
