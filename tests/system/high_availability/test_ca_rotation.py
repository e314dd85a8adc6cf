"""Rotates the CAs of three servers, and tries the credentials in a copy of one server's directory."""

import json
import socket
from functools import partial
from pathlib import Path

import pytest

from edgekube.config.options import ServerOptions
from edgekube.host.network import netns
from edgekube.server.security import ca_rotation
from tests.support.e2e.harness import running_lab
from tests.support.e2e.servers import CORE, ControlPlane
from tests.support.stolen_disk import MQTT_CONNECT, REFUSED_BY_TLS, StolenDisk
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
PORTS = ServerOptions()
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"
PEER_CALL = b"\x00\x00\x00\x0d\x94\x01\xa6health\xc4\x01\xc0\xa0"
"""A call of the method `health` in the format of `edgekube.apiserver.store.peers`."""


@pytest.fixture
def servers(tmp_path):
    with running_lab(tmp_path, name="rotate", servers=3, nodes=1) as cluster:
        cluster.lab.power("node1", "off")
        servers = ControlPlane(cluster)
        servers.wait_healthy()
        yield servers


def connect(servers, name, port):
    # etcd accepts a member's certificate only from that member's address, which a thief can take.
    namespace = Path(f"/proc/{servers.lab.machine('server3').handle.pid}/ns/net")
    connection = netns.run_inside(namespace, socket.socket)
    connection.settimeout(30)
    connection.connect((servers.lab.address(name), port))
    return connection


def outcomes(servers, disk, token):
    """Return whether each server accepts each credential of the stolen disk."""
    found = {}
    for name in servers.names:
        disk.connect = partial(connect, servers, name)
        for credential, status in disk.api_statuses(PORTS.port, account=token).items():
            assert status in {200, 401, REFUSED_BY_TLS}
            found[name, credential] = status == 200
        for port, leaf, request in (
            (PORTS.broker_port, "streams", MQTT_CONNECT),
            (PORTS.peer_port, "peer", PEER_CALL),
            (PORTS.etcd_port, "etcd", HTTP2_PREFACE),
            (PORTS.etcd_port + 1, "etcd", b"GET /version HTTP/1.1\r\nHost: etcd\r\n\r\n"),
        ):
            found[name, port] = disk.exchange(port, leaf, request) != REFUSED_BY_TLS
    return found


def certificate(servers, name, *arguments):
    done = servers.edgekube(name, "admin", "certificate", *arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.attack("stolen server", "uses its credentials after a CA rotation")
def test_interrupted_rotation_completes_and_every_server_refuses_the_stolen_credentials(servers, tmp_path):
    lab = servers.lab
    servers.call("", f"{CORE}/secrets", "POST", {"metadata": {"name": "s"}, "data": {"key": "dmFsdWU="}})
    request = partial(servers.attempt, "", f"{CORE}/serviceaccounts/default/token", "POST", {"spec": {}})
    token = eventually(request)["status"]["token"]
    disk = StolenDisk(lab.paths_of("server3"), tmp_path / "stolen", None)
    assert "server1, server2, server3" in certificate(servers, "server1", "rotate")
    assert all(outcomes(servers, disk, token).values())

    servers.call("server2", "/edgekube/v1/certificates/rotate-ca", "POST", {"overlapSeconds": 3600})
    root = lab.paths_of("server2").root
    eventually(lambda: ca_rotation.load(root).phase is ca_rotation.Phase.OVERLAP, seconds=180, interval=0.02)
    lab.cut_power("server2")
    lab.start(["server2"])
    eventually(
        lambda: servers.edgekube("server1", "admin", "certificate", "check").returncode == 0, interval=1
    )
    print(certificate(servers, "server1", "rotate-ca", "--finish"))

    assert not any(outcomes(servers, disk, token).values())
    current = StolenDisk(lab.paths_of("server3"), tmp_path / "current", None)
    servers.read_kubeconfig()
    assert all(outcomes(servers, current, eventually(request)["status"]["token"]).values())
    servers.wait_healthy()
    checked = json.loads(certificate(servers, "server3", "check", "-o", "json"))["servers"]
    assert {(each["phase"], each["authority"]) for each in checked} == {("complete", checked[0]["rotation"])}
    for name in servers.names:
        assert servers.call(name, f"{CORE}/secrets/s")["data"] == {"key": "dmFsdWU="}
        assert lab.paths_of(name).encryption_config.read_bytes() != disk.paths.encryption_config.read_bytes()
