"""Tests certificate renewal and expiry on a lab with three servers and two nodes.

Certificates last only LIFETIME_SECONDS, so that years of operation take minutes.
"""

import os
import signal
import sys
import time
from datetime import UTC, datetime, timedelta

import pytest

from edgekube.config.paths import AgentPaths
from edgekube.lib import pki
from tests.support.e2e.harness import running_lab
from tests.support.e2e.servers import ControlPlane
from tests.support.waiting import eventually
from tests.system.high_availability.workload import CONFIG_MAPS

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
ELECTED = "is now the leader"
LIFETIME_SECONDS = 120
PROGRAM = f"""
from datetime import timedelta
from edgekube.server.security import certificate_renewal
from edgekube.agent.joining import node_certificates
from edgekube.cli.main import main
from edgekube.lib import pki

pki.LEAF_LIFETIME = timedelta(seconds={LIFETIME_SECONDS})
node_certificates.RENEW_BEFORE = pki.LEAF_LIFETIME / 2
node_certificates.CHECK_INTERVAL_SECONDS = certificate_renewal.CHECK_INTERVAL_SECONDS = 3
raise SystemExit(main())
"""


class RenewingControlPlane(ControlPlane):
    """A control plane client that rereads its kubeconfig, whose certificate is also renewed."""

    def connect(self, server_name="", timeout=30):
        self.read_kubeconfig()
        return super().connect(server_name, timeout)


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory):
    folder = tmp_path_factory.mktemp("certificates")
    (folder / "program.py").write_text(PROGRAM)
    programs = dict.fromkeys(
        ("server1", "server2", "server3", "node1", "node2"), (sys.executable, str(folder / "program.py"))
    )
    with running_lab(folder, name="certificates", servers=3, nodes=2, programs=programs) as cluster:
        control_plane = RenewingControlPlane(cluster)
        control_plane.wait_healthy()
        control_plane.start_pods()
        yield control_plane


def has_expired(certificate):
    return pki.not_after(certificate) < datetime.now(UTC)


def count_in_logs(control_plane, text):
    return [control_plane.log(name).count(text) for name in control_plane.names]


def test_server_certificate_renewal_causes_no_election_restart_or_failed_write(control_plane):
    control_plane.lab.power("node2", "off")
    terms = count_in_logs(control_plane, ELECTED)
    assert sum(terms) > 0
    processes = list(map(control_plane.processes, control_plane.names))
    end = time.monotonic() + LIFETIME_SECONDS
    while (
        time.monotonic() < end or min(count_in_logs(control_plane, "renewed the server's certificates")) < 2
    ):
        for name in control_plane.names:
            control_plane.call(name, CONFIG_MAPS, "POST", {"metadata": {"generateName": "c-"}})
        time.sleep(2)
    assert count_in_logs(control_plane, ELECTED) == terms
    assert list(map(control_plane.processes, control_plane.names)) == processes


def test_node_with_expired_certificates_rejoins_with_same_key_after_approval(control_plane):
    paths = AgentPaths(control_plane.lab.options.directory / "node2" / "agent")
    key = paths.key.read_bytes()
    assert has_expired(paths.broker_certificate.read_bytes())
    control_plane.lab.power("node2", "on")
    eventually(paths.join_status.exists, "the node requests to join", 180)
    control_plane.edgekube("server3", "node", "approve", "node2").check_returncode()
    control_plane.wait_logs()
    assert paths.key.read_bytes() == key


def test_failover_works_after_running_servers_renewed_their_certificates(control_plane):
    leader = control_plane.leader()
    elections = sum(count_in_logs(control_plane, ELECTED))
    os.kill(control_plane.processes(leader)["server"], signal.SIGKILL)
    # The killed server restarts at once and may win the election itself.
    eventually(lambda: sum(count_in_logs(control_plane, ELECTED)) > elections, "a leader is elected")
    control_plane.wait_healthy()
    control_plane.wait_logs()


def test_servers_powered_off_for_400_days_form_cluster_despite_expired_peer_certificates(
    control_plane, monkeypatch
):
    monkeypatch.setattr(pki, "LEAF_LIFETIME", timedelta(days=-1))
    for name in control_plane.names:
        control_plane.lab.power(name, "off")
        paths = control_plane.lab.paths_of(name)
        long_ago = datetime.now(UTC) - timedelta(days=400)
        for stem in ("peer", "etcd"):
            authority = pki.KeyPair.load(paths.tls / f"{stem}-ca.crt", paths.tls / f"{stem}-ca.key")
            subject = pki.Subject(name=stem, hosts=(control_plane.lab.address(name),), is_peer=True)
            expired = pki.issue(authority, subject, datetime.now(UTC))
            assert has_expired(expired.certificate)
            expired.save(paths.tls / f"{stem}.crt", paths.tls / f"{stem}.key")
        for file in paths.etcd.rglob("*"):
            os.utime(file, (long_ago.timestamp(), long_ago.timestamp()))
    control_plane.lab.start(control_plane.names)
    control_plane.wait_healthy()
