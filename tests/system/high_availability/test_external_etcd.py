"""Tests two servers that share an external etcd through --store.

The first server starts as a single server with its own store.
"""

from datetime import UTC, datetime

import pytest

from edgekube.apiserver.store.etcd.client import TlsFiles
from edgekube.lab import Lab, LabOptions
from edgekube.lib import pki
from edgekube.server.ha.etcd_process import EtcdOptions, command
from tests.support.e2e.harness import BIN, LabCluster
from tests.support.e2e.servers import ControlPlane
from tests.support.waiting import eventually
from tests.system.high_availability.workload import CONFIG_MAPS, revision_of

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]


@pytest.fixture
def lab(tmp_path):
    lab = Lab(LabOptions(directory=tmp_path, name="external", servers=3, nodes=1))
    try:
        lab.start(["client1"])
        yield lab
    finally:
        lab.down()


def boot(lab, name, *argv):
    lab._machines.start(name, (("server", tuple(map(str, argv))),))
    lab.plug(name)


def start_server(lab, name, *flags):
    boot(
        lab,
        name,
        BIN / "edgekube",
        "server",
        "--data-dir",
        lab.paths_of(name).root,
        "--advertise",
        lab.address(name),
        *flags,
    )


def test_two_servers_share_external_etcd_and_fail_over(lab, tmp_path):
    tls = TlsFiles(
        authority=tmp_path / "ca.crt", certificate=tmp_path / "etcd.crt", key=tmp_path / "etcd.key"
    )
    address = lab.address("server3")
    now = datetime.now(UTC)
    authority = pki.new_authority("etcd-ca", now)
    tls.authority.write_bytes(authority.certificate)
    pki.issue(authority, pki.Subject(name="etcd", hosts=(address,), is_peer=True), now).save(
        tls.certificate, tls.key
    )
    boot(
        lab,
        "server3",
        *command(EtcdOptions(name="etcd", address=address, port=2379, directory=tmp_path / "etcd", tls=tls)),
    )
    store = f"--store=etcd://{address}?cacert={tls.authority}&cert={tls.certificate}&key={tls.key}"
    start_server(lab, "server1")
    eventually(lab.server_paths.kubeconfig.exists, "the first server starts")
    control_plane = ControlPlane(LabCluster(lab))
    created = eventually(
        lambda: control_plane.attempt("server1", CONFIG_MAPS, "POST", {"metadata": {"name": "early"}}),
        "the first server responds",
    )
    assert "--cluster-init" in control_plane.edgekube("server1", "admin", "etcd", "list").stderr
    lab.power("server1", "off")
    start_server(lab, "server1", store)
    eventually(
        lambda: control_plane.attempt("server1", CONFIG_MAPS), "the first server responds with data from etcd"
    )
    start_server(lab, "server2", store)
    eventually(
        lambda: "already holds the data of a cluster" in control_plane.log("server2"),
        "a second server cannot initialize the same etcd",
    )
    lab.power("server2", "off")
    (tmp_path / "token").write_text(control_plane.edgekube("server1", "token", "add", "--role=server").stdout)
    start_server(
        lab,
        "server2",
        store,
        f"--server=https://{lab.address('server1')}:6443",
        f"--token-file={tmp_path / 'token'}",
    )
    found = eventually(
        lambda: control_plane.attempt("server2", f"{CONFIG_MAPS}/early"), "the second server responds"
    )
    assert found["metadata"]["uid"] == created["metadata"]["uid"] and revision_of(found) > revision_of(
        created
    )
    lab.power("server1", "off")
    eventually(
        lambda: "is now the leader" in control_plane.log("server2"), "the second server becomes the leader"
    )
    assert control_plane.edgekube("server2", "admin", "etcd", "remove", "server1").returncode == 0
