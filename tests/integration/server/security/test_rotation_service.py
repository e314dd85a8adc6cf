"""Tests `edgekube admin certificate` against a real server."""

import asyncio
import base64
import json
import ssl
import subprocess
import sys
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path

import pytest

from edgekube.client import kubeconfig
from edgekube.client.rest import RestClient
from edgekube.config.options import ServerOptions
from edgekube.config.paths import DASHBOARD_LINK_PATH, ServerPaths
from edgekube.install.local import user_kubeconfig
from edgekube.lib.problems import Problems
from edgekube.server.app import main
from edgekube.server.security import rotation_service
from tests.support.ports import free_port
from tests.support.stolen_disk import MQTT_CONNECT, REFUSED_BY_TLS, StolenDisk, connect_locally
from tests.support.tasks import running
from tests.support.waiting import eventually, until

KUBECTL = Path(sys.executable).with_name("kubectl")
SECRETS = "/api/v1/namespaces/default/secrets"


def certificate(paths, *arguments):
    command = (sys.executable, "-m", "edgekube.cli.main", "admin", "certificate", *arguments)
    done = subprocess.run(
        (*command, f"--kubeconfig={paths.kubeconfig}"), check=False, capture_output=True, text=True
    )
    return done.stdout + done.stderr


def call(file, method, path, body=None):
    with RestClient(kubeconfig.load((file,))) as client:
        return client.get(path) if method == "GET" else client.send(method, path, body)


def stored_token(paths):
    data = call(paths.kubeconfig, "GET", f"{SECRETS}/robot").get("data", {})
    return base64.b64decode(data.get("token", "")).decode()


def rotate_and_attack(options, tmp_path):
    paths = ServerPaths(options.data_dir)
    call(paths.kubeconfig, "POST", "/api/v1/namespaces/default/serviceaccounts", {"metadata": {"name": "r"}})
    meta = {"name": "robot", "annotations": {"kubernetes.io/service-account.name": "r"}}
    call(paths.kubeconfig, "POST", SECRETS, {"metadata": meta, "type": "kubernetes.io/service-account-token"})
    token = eventually(lambda: stored_token(paths))
    mine = tmp_path / "config"
    own = kubeconfig.parse(paths.kubeconfig.read_text(), "")
    user_kubeconfig.record(paths, user_kubeconfig.merge(own, mine, source=paths.kubeconfig))
    disk = StolenDisk(paths, tmp_path / "stolen", connect_locally)
    context = disk.context("admin")

    assert "reissued the certificates" in certificate(paths, "rotate")
    assert (paths.tls / "apiserver.key").read_bytes() != (disk.paths.tls / "apiserver.key").read_bytes()
    assert "accept the old credentials for 24h" in certificate(paths, "rotate-ca")
    assert "already in progress" in certificate(paths, "rotate-ca")
    accepted = {"account": 200, "admin-token": 401, "node-token": 200, "admin.crt": 200}
    assert disk.api_statuses(options.port, account=token) == accepted
    assert disk.exchange(options.broker_port, "hub-down", MQTT_CONNECT) == b"\x20\x02\x00\x00"
    watch = context.wrap_socket(connect_locally(options.port))
    watch.sendall(f"GET {SECRETS}?watch=1&fieldSelector=type=none HTTP/1.1\r\nHost: x\r\n\r\n".encode())
    assert watch.recv(4096).startswith(b"HTTP/1.1 200")
    session = watch.session

    assert "The rotation is complete" in certificate(paths, "rotate-ca", "--finish")
    refused = dict.fromkeys(accepted, 401) | {"admin.crt": REFUSED_BY_TLS}
    assert disk.api_statuses(options.port, account=token) == refused
    assert disk.exchange(options.broker_port, "hub-down", MQTT_CONNECT) == REFUSED_BY_TLS
    with watch, pytest.raises((ssl.SSLError, ConnectionError)):
        eventually(lambda: watch.sendall(b" "), "the open connection is closed", 5)
    with context.wrap_socket(connect_locally(options.port), session=session) as resumed:
        assert session.has_ticket
        assert not resumed.session_reused
    assert paths.encryption_config.read_bytes() != disk.paths.encryption_config.read_bytes()
    assert disk.api_status(options.port, token=eventually(lambda: stored_token(paths))) == 200
    assert disk.api_status(options.port, token=paths.node_token.read_text().strip().split("::")[2]) == 200
    root_ca = call(mine, "GET", "/api/v1/namespaces/default/configmaps/kube-root-ca.crt")["data"]["ca.crt"]
    assert root_ca == paths.api_authority.read_text()
    # A running pod verifies the server with the old CA, in Go.
    kubectl = (KUBECTL, f"--kubeconfig={mine}", f"--certificate-authority={disk.paths.api_authority}")
    assert subprocess.check_output((*kubectl, "get", "--raw=/healthz"), text=True) == "ok"
    (server,) = json.loads(certificate(paths, "check", "--output=json"))["servers"]
    assert server["phase"] == "complete"
    assert "kube-apiserver" in certificate(paths, "check")


def page_request(port, method, path, headers):
    """Send a request to the web page, and return its status and the headers of the session that it starts."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with closing(HTTPSConnection("127.0.0.1", port, context=context, timeout=10)) as connection:
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        cookie = response.getheader("Set-Cookie", "").partition(";")[0]
        return response.status, {"Cookie": cookie, "X-Edgekube-Key": json.load(response).get("key", "")}


def sign_in(file):
    link = call(file, "POST", DASHBOARD_LINK_PATH, {})
    return page_request(link["port"], "POST", "/session", {"X-Edgekube-Code": link["code"]})[1]


def sign_in_during_the_overlap(options, tmp_path):
    paths = ServerPaths(options.data_dir)
    stolen = tmp_path / "stolen"
    stolen.write_bytes(paths.kubeconfig.read_bytes())

    def list_pods(session):
        return page_request(options.dashboard_port, "GET", "/api/v1/pods", session)[0]

    assert "accept the old credentials for 24h" in certificate(paths, "rotate-ca")
    thief = sign_in(stolen)
    assert list_pods(thief) == 200
    assert "The rotation is complete" in certificate(paths, "rotate-ca", "--finish")
    assert list_pods(sign_in(paths.kubeconfig)) == 200
    assert list_pods(thief) == 401


async def attack_server(attack, tmp_path, *, dashboard_port=0):
    port = free_port()
    options = ServerOptions(
        data_dir=tmp_path / "server",
        advertise="127.0.0.1",
        bind=("127.0.0.1",),
        dashboard_port=dashboard_port,
        port=port,
        broker_port=free_port(),
    )
    problems = Problems()
    async with running(main.serve(options, problems)) as (task,):
        await until(lambda: problems.is_started or task.done(), seconds=30)
        await asyncio.to_thread(attack, options, tmp_path)
        assert not task.done()


@pytest.mark.attack("stolen server", "uses its credentials after a CA rotation")
async def test_credentials_of_a_copied_disk_work_during_the_overlap_and_are_refused_after_it(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(rotation_service, "POLL_SECONDS", 0.2)
    await attack_server(rotate_and_attack, tmp_path)


@pytest.mark.attack("stolen server", "keeps a dashboard session after a CA rotation")
async def test_dashboard_session_that_an_old_certificate_creates_ends_with_the_overlap(tmp_path, monkeypatch):
    monkeypatch.setattr(rotation_service, "POLL_SECONDS", 0.2)
    await attack_server(sign_in_during_the_overlap, tmp_path, dashboard_port=free_port())


def steal_during_the_overlap(options, tmp_path):
    paths = ServerPaths(options.data_dir)
    assert "accept the old credentials for 24h" in certificate(paths, "rotate-ca")
    disk = StolenDisk(paths, tmp_path / "stolen", connect_locally)
    assert disk.api_statuses(options.port) == {"admin-token": 200, "node-token": 200, "admin.crt": 200}
    assert "The rotation is complete" in certificate(paths, "rotate-ca", "--overlap=0")
    refused = {"admin-token": 401, "node-token": 401, "admin.crt": REFUSED_BY_TLS}
    assert disk.api_statuses(options.port) == refused


@pytest.mark.attack("stolen server", "uses the new keys of the rotation during which it was stolen")
async def test_rotation_without_overlap_also_replaces_the_keys_of_a_rotation_in_progress(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(rotation_service, "POLL_SECONDS", 0.2)
    await attack_server(steal_during_the_overlap, tmp_path)


def replace_backup_key(options, tmp_path):
    def backup(*arguments):
        command = (sys.executable, "-m", "edgekube.cli.main", "backup", *arguments)
        return subprocess.check_output((*command, f"--kubeconfig={paths.kubeconfig}"), text=True)

    paths = ServerPaths(options.data_dir)
    (destination := tmp_path / "backups").mkdir()
    backup("configure", destination, "--yes")
    backup("add", "server")
    old_key = backup("key")
    assert f"{destination}/key-" in backup("new-key", "--yes")
    (kept,) = paths.root.glob("old-backup-*.key")
    assert kept.read_text() == old_key != backup("key")
    backup("add", "server")
    old, new = (
        set(backup("list", f"--from={destination}", f"--key-file={key}").splitlines()[1:])
        for key in (kept, paths.backup_key)
    )
    assert old - new
    assert new - old
    assert not (destination / "wrapped-keys").exists()


@pytest.mark.extended
@pytest.mark.timeout(600)
async def test_one_command_moves_the_backups_to_a_new_key(tmp_path, monkeypatch):
    monkeypatch.setattr(rotation_service, "POLL_SECONDS", 0.2)
    await attack_server(replace_backup_key, tmp_path)
