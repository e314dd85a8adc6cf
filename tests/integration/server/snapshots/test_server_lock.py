"""Tests that a restore stops a running server only on request."""

import signal
import subprocess
import sys

import pytest

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.config.paths import ServerPaths
from edgekube.server.snapshots.server_lock import exclusive_use

SERVER = (
    "import fcntl, sys, time; file = open(sys.argv[1], 'w'); fcntl.lockf(file, fcntl.LOCK_EX); "
    "print(flush=True); time.sleep(60)"
)


def test_lock_holder_is_terminated_only_on_request(tmp_path):
    paths = ServerPaths(tmp_path)
    with subprocess.Popen(
        [sys.executable, "-c", SERVER, tmp_path / "server-lock"], stdout=subprocess.PIPE
    ) as server:
        server.stdout.readline()
        with pytest.raises(StoreUnavailable, match="--restart"), exclusive_use(paths):
            pass
        assert server.poll() is None
        with exclusive_use(paths, stop_server=True):
            assert server.wait() == -signal.SIGTERM
