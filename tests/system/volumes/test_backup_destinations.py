"""Tests backups over SFTP and S3. rclone provides the SFTP server, and MinIO the S3 server."""

import os
import random
import re
import socket
import subprocess
from contextlib import asynccontextmanager

import pytest

from edgekube.api.edge.backups import BACKUPS_PATH, CONFIGURATION_PATH
from edgekube.lib.process import children
from tests.support import conda_forge
from tests.support.backups import backup_server
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(900)


@pytest.fixture
async def server(tmp_path, monkeypatch):
    async with backup_server(tmp_path, monkeypatch) as running:
        yield running


@asynccontextmanager
async def listening(port, command):
    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    async with children.running(children.Program(command, env=os.environ)):
        await until(is_listening, seconds=120, interval=0.1)
        yield


@pytest.fixture
def sftp(tmp_path):
    port = free_port()
    for name in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / name], check=True)
    command = ["rclone", "serve", "sftp", f"--addr=127.0.0.1:{port}", f"--key={tmp_path}/host"]
    command += (f"--authorized-keys={tmp_path}/user.pub", tmp_path / "destination")
    destination = {
        "url": f"sftp://pi@127.0.0.1:{port}/backups",
        "sshKey": (tmp_path / "user").read_text(),
        "hostKeys": [(tmp_path / "host.pub").read_text().strip()],
    }
    mistakes = {
        "host key is not among": {"hostKeys": [(tmp_path / "user.pub").read_text().strip()]},
        "authorized_keys": {"sshKey": (tmp_path / "host").read_text()},
    }
    return port, command, destination, mistakes


@pytest.fixture
def s3(tmp_path):
    port = free_port()
    (tmp_path / "s3/bucket").mkdir(parents=True)
    command = ["env", "MINIO_UPDATE=off", "MINIO_BROWSER=off", f"HOME={tmp_path}"]
    command += (
        conda_forge.install("minio-server==2025.01.20.14.49.07") / "bin/minio",
        "server",
        f"--address=127.0.0.1:{port}",
        tmp_path / "s3",
    )
    destination = {
        "url": f"s3:http://127.0.0.1:{port}/bucket/prefix",
        "accessKeyId": "minioadmin",
        "secretAccessKey": "minioadmin",
    }
    return port, command, destination, {"SignatureDoesNotMatch": {"secretAccessKey": "wrong"}}


@pytest.fixture(params=["sftp", "s3"])
def remote(request):
    return request.getfixturevalue(request.param)


async def test_backup_survives_wrong_credentials_and_an_outage(remote, server):
    async def succeeds(method, path, **body):
        code, result = await server.request(method, path, **body)
        return code == 200 and "error" not in result

    port, command, destination, mistakes = remote
    content = random.Random(0).randbytes(5 << 20)
    async with listening(port, command):
        # MinIO opens its port before it is ready.
        configuration = server.configuration(destination=destination)
        await until(lambda: succeeds("PUT", CONFIGURATION_PATH, json=configuration), seconds=60, interval=1)
        await server.create_volume()
        good = await server.back_up(content)
        for message, change in mistakes.items():
            _, status = await server.request(
                "PUT", CONFIGURATION_PATH, json=server.configuration(destination=destination | change)
            )
            assert message in status["message"]
        unfinished = await server.upload(await server.open_for_backup(), b"newer")

    status = await server.report(state="Succeeded", id=unfinished)
    assert status.id == good
    assert f"cannot use the backup destination {destination['url']}" in status.error
    # rclone 1.60 does not log why it cannot list an S3 bucket.
    _, failure = await server.request("GET", BACKUPS_PATH)
    assert re.search("connection refused|Check the connection", failure["error"])

    async with listening(port, command):
        await until(lambda: succeeds("GET", BACKUPS_PATH), seconds=60, interval=1)
        assert (await server.maintain()).damage == ""
        assert await server.restore() == content
