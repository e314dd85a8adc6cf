"""The port to which pods' questions are sent is free while the agent restarts."""

import subprocess
import sys

import pytest

from edgekube.proxy.services.plan import DNS_LISTEN_PORT

pytestmark = pytest.mark.attack("user", "answers pods' DNS with an account on the board")


@pytest.mark.root
def test_no_account_of_the_board_can_answer_in_the_agents_place():
    program = f"import os, socket; os.setuid(65534); socket.socket(type=socket.SOCK_DGRAM).bind(('', {DNS_LISTEN_PORT}))"
    done = subprocess.run(
        ["unshare", "--net", sys.executable, "-Sc", program], capture_output=True, text=True, check=False
    )
    assert "[Errno 13]" in done.stderr
