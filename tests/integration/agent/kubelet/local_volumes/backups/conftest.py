"""A real restic repository behind `rclone serve restic`, which takes the place of a server's gateway."""

import json
import os
import socket
import subprocess
import time

import pytest

from edgekube.agent.kubelet.local_volumes.backups.gateway import Gateway, Repository
from edgekube.api.edge.backups import RepositoryAccess, gateway_path
from tests.support.ports import free_port
from tests.support.waiting import eventually

KEY = "key-of-the-repository"
JANUARY_2020 = 1577836800


class Storage:
    def __init__(self, folder):
        self.folder = folder
        self.port = free_port()

    def repository(self, backup="", *, password=KEY):
        return Repository(
            gateway=Gateway(server=f"http://127.0.0.1:{self.port}", volume="data", tls=None),
            access=RepositoryAccess(password=password, backup=backup),
            clock_offset=JANUARY_2020 - time.monotonic(),
        )

    def restic(self, *arguments, cwd=None):
        command = ["restic", "--no-cache", "--repo", self.folder, *arguments]
        return subprocess.check_output(command, env=os.environ | {"RESTIC_PASSWORD": KEY}, cwd=cwd)

    def snapshots(self):
        return json.loads(self.restic("snapshots", "--json"))

    def is_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0


@pytest.fixture
def storage(tmp_path):
    storage = Storage(tmp_path / "repository")
    storage.restic("init")
    options = (
        f"--addr=127.0.0.1:{storage.port}",
        f"--baseurl={gateway_path('data')}",
        "--cache-objects=false",
    )
    with subprocess.Popen(["rclone", "serve", "restic", "--append-only", *options, storage.folder]) as rclone:
        try:
            eventually(storage.is_listening, "rclone listens")
            yield storage
        finally:
            rclone.kill()
