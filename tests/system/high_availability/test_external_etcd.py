"""Two servers on somebody else's etcd (--store), the first of which was a single one before."""

from datetime import UTC, datetime

import pytest

from edgekube.ha.etcd_process import EtcdOptions, command
from edgekube.lab import Lab, LabOptions
from edgekube.lib import pki
from edgekube.store.etcd.client import TlsFiles
from tests.support.e2e.harness import BIN, LabCluster
from tests.support.e2e.servers import Masters
from tests.support.waiting import eventually
from tests.system.high_availability.workload import MAPS, revision_of

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]


@pytest.fixture
def lab(tmp_path):
    made = Lab(LabOptions(directory=tmp_path, name="external", masters=3, nodes=1))
    try:
        made.start(["client1"])
        yield made
    finally:
        made.down()


def boot(lab, name, *line):
    lab._machines.start(name, (("server", tuple(map(str, line))),))
    lab.plug(name)


def serve(lab, name, *flags):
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


def test_two_servers_share_it(lab, tmp_path):
    tls = TlsFiles(
        authority=tmp_path / "ca.crt", certificate=tmp_path / "etcd.crt", key=tmp_path / "etcd.key"
    )
    address = lab.address("master3")
    now = datetime.now(UTC)
    authority = pki.new_authority("etcd-ca", now)
    tls.authority.write_bytes(authority.certificate)
    pki.issue(authority, pki.Subject(name="etcd", hosts=(address,), is_peer=True), now).save(
        tls.certificate, tls.key
    )
    boot(
        lab,
        "master3",
        *command(EtcdOptions(name="etcd", address=address, port=2379, directory=tmp_path / "etcd", tls=tls)),
    )
    store = f"--store=etcd://{address}?cacert={tls.authority}&cert={tls.certificate}&key={tls.key}"
    serve(lab, "master")
    eventually(lab.server_paths.kubeconfig.exists, "the first server starts")
    masters = Masters(LabCluster(lab))
    made = eventually(
        lambda: masters.attempt("master", MAPS, "POST", {"metadata": {"name": "early"}}), "it answers"
    )
    assert "--cluster-init" in masters.edgekube("master", "etcd", "member-list").stderr
    lab.power("master", "off")
    serve(lab, "master", store)
    eventually(lambda: masters.attempt("master", MAPS), "it answers from etcd")
    serve(lab, "master2", store)
    eventually(lambda: "has a cluster already" in masters.log("master2"), "a second founder is refused")
    lab.power("master2", "off")
    (tmp_path / "token").write_text(masters.edgekube("master", "token", "create", "--role=server").stdout)
    serve(
        lab,
        "master2",
        store,
        f"--server=https://{lab.address('master')}:6443",
        f"--token-file={tmp_path / 'token'}",
    )
    found = eventually(lambda: masters.attempt("master2", f"{MAPS}/early"), "the second server answers")
    assert found["metadata"]["uid"] == made["metadata"]["uid"] and revision_of(found) > revision_of(made)
    lab.power("master", "off")
    eventually(lambda: "leading the cluster" in masters.log("master2"), "it takes over")
    assert masters.edgekube("master2", "etcd", "leave", "master").returncode == 0
