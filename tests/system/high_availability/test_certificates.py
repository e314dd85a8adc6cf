"""Years in minutes: three masters and their boards, with certificates that last LIFETIME_SECONDS."""

import os
import signal
import sys
import time
from datetime import UTC, datetime, timedelta

import pytest

from edgekube.config.paths import AgentPaths
from edgekube.lib import pki
from tests.support.e2e.harness import running_lab
from tests.support.e2e.servers import Masters
from tests.support.waiting import eventually
from tests.system.high_availability.workload import MAPS

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
LIFETIME_SECONDS = 120
PROGRAM = f"""
from datetime import timedelta
from edgekube.security import certificate_renewal, node_certificates as nodecertificate
from edgekube.cli.main import main
from edgekube.lib import pki

pki.LEAF_LIFETIME = timedelta(seconds={LIFETIME_SECONDS})
nodecertificate.LEFT = pki.LEAF_LIFETIME / 2
nodecertificate.LOOK = certificate_renewal.CHECK_SECONDS = 3
raise SystemExit(main())
"""


class RenewingMasters(Masters):
    def connect(self, master="", timeout=30):
        self.read_kubeconfig()
        return super().connect(master, timeout)


@pytest.fixture(scope="module")
def masters(tmp_path_factory):
    folder = tmp_path_factory.mktemp("certificates")
    (folder / "program.py").write_text(PROGRAM)
    programs = dict.fromkeys(
        ("master", "master2", "master3", "node1", "node2"), (sys.executable, str(folder / "program.py"))
    )
    with running_lab(folder, name="certificates", masters=3, nodes=2, programs=programs) as tools:
        made = RenewingMasters(tools)
        made.wait_healthy()
        made.start_pods()
        yield made


def has_expired(certificate):
    return pki.not_after(certificate) < datetime.now(UTC)


def count_in_logs(masters, words):
    return [masters.log(name).count(words) for name in masters.names]


def test_two_renewals_cost_no_election_and_no_write(masters):
    masters.lab.power("node2", "off")
    terms = count_in_logs(masters, "leading")
    processes = list(map(masters.processes, masters.names))
    end = time.monotonic() + LIFETIME_SECONDS
    while time.monotonic() < end or min(count_in_logs(masters, "renewed the server's certificates")) < 2:
        for name in masters.names:
            masters.call(name, MAPS, "POST", {"metadata": {"generateName": "c-"}})
        time.sleep(2)
    assert count_in_logs(masters, "leading") == terms
    assert list(map(masters.processes, masters.names)) == processes


def test_a_board_whose_certificates_expired_returns_with_its_key_and_one_approval(masters):
    paths = AgentPaths(masters.lab.options.directory / "node2" / "agent")
    key = paths.key.read_bytes()
    assert has_expired(paths.broker_certificate.read_bytes())
    masters.lab.power("node2", "on")
    eventually(paths.join_status.exists, "it asks", 180)
    masters.edgekube("master3", "board", "approve", "node2").check_returncode()
    masters.wait_logs()
    assert paths.key.read_bytes() == key


def test_running_processes_make_new_connections_with_the_new_certificates(masters):
    leader = masters.leader()
    os.kill(masters.processes(leader)["server"], signal.SIGKILL)
    eventually(lambda: set(masters.holders()) - {leader}, "another master leads")
    masters.wait_healthy()
    masters.wait_logs()


def test_servers_that_were_off_for_over_a_year_find_each_other(masters, monkeypatch):
    monkeypatch.setattr(pki, "LEAF_LIFETIME", timedelta(days=-1))
    for name in masters.names:
        masters.lab.power(name, "off")
        paths = masters.lab.paths_of(name)
        long_ago = datetime.now(UTC) - timedelta(days=400)
        authority = pki.KeyPair.load(paths.tls / "peer-ca.crt", paths.tls / "peer-ca.key")
        subject = pki.Subject(name="peer", hosts=(masters.lab.address(name),), is_peer=True)
        expired = pki.issue(authority, subject, datetime.now(UTC))
        assert has_expired(expired.certificate)
        expired.save(paths.tls / "peer.crt", paths.tls / "peer.key")
        for file in paths.etcd.rglob("*"):
            os.utime(file, (long_ago.timestamp(), long_ago.timestamp()))
    masters.lab.start(masters.names)
    masters.wait_healthy()
    assert count_in_logs(masters, "Traceback") == [0, 0, 0]
