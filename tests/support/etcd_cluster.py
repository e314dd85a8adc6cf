"""Runs a real etcd cluster with mutual TLS on the loopback interface.

The members start with the same command line that an edgekube server uses.
"""

import contextlib
import itertools
import random
import signal
import subprocess
from datetime import UTC, datetime
from functools import partial

from edgekube.apiserver.store.etcd import EtcdStore
from edgekube.apiserver.store.etcd.client import EtcdClient, TlsFiles
from edgekube.apiserver.store.etcd.election import Election
from edgekube.lib import pki
from edgekube.server.ha.etcd_process import EtcdOptions, command, peer_url

PORT = 12379
CLIENT_TIMEOUT_SECONDS = 60.0


class EtcdCluster:
    def __init__(self, folder, size, flags):
        # Use random loopback addresses, so that several clusters can run at the same time.
        rng = random.SystemRandom()
        network = f"127.{rng.randrange(1, 255)}.{rng.randrange(255)}"
        addresses = [f"{network}.{number + 1}" for number in range(size)]
        self.tls = TlsFiles(
            authority=folder / "ca.crt", certificate=folder / "peer.crt", key=folder / "peer.key"
        )
        now = datetime.now(UTC)
        authority = pki.new_authority("etcd", now)
        authority.save(self.tls.authority, folder / "ca.key")
        subject = pki.Subject(name="peer", hosts=("127.0.0.1", *addresses), is_peer=True)
        pki.issue(authority, subject, now).save(self.tls.certificate, self.tls.key)
        initial_cluster = ",".join(f"{address}={peer_url(address, PORT)}" for address in addresses)
        self.members = [
            EtcdOptions(
                name=address,
                address=address,
                port=PORT,
                directory=folder / address,
                tls=self.tls,
                flags=(f"--initial-cluster={initial_cluster}", *flags),
            )
            for address in addresses
        ]
        self.processes = {}
        self._prefixes = itertools.count()

    @property
    def url(self):
        hosts = ",".join(f"{member.address}:{PORT}" for member in self.members)
        return f"etcd://{hosts}?cacert={self.tls.authority}&cert={self.tls.certificate}&key={self.tls.key}"

    def client(self, *numbers, timeout=CLIENT_TIMEOUT_SECONDS):
        members = [self.members[number] for number in numbers] or self.members
        return EtcdClient([(member.address, PORT) for member in members], self.tls, timeout=timeout)

    def store(self, prefix="", **options):
        """Return a store for the key prefix. Without a prefix, return a new, empty store."""
        return EtcdStore(self.client(), prefix or f"/{next(self._prefixes)}", **options)

    def start(self, number):
        # The test runs raise GOGC for short-lived programs. etcd must use as much memory as on a server.
        arguments = ["env", "--unset=GOGC", *command(self.members[number])]
        self.processes[number] = subprocess.Popen(arguments, stderr=subprocess.DEVNULL)

    def kill(self, number):
        self.processes[number].kill()
        self.processes[number].wait()

    def freeze(self, number):
        self.processes[number].send_signal(signal.SIGSTOP)

    async def ready(self):
        store = self.store()
        await store.revision()
        await store.close()


@contextlib.contextmanager
def running_etcd(folder, size=1, *flags):
    cluster = EtcdCluster(folder, size, flags)
    try:
        for number in range(size):
            cluster.start(number)
        yield cluster
    finally:
        for number in cluster.processes:
            cluster.kill(number)


def lengthen_leases(monkeypatch):
    """Keep servers in the test process from losing their leases on a busy machine.

    A lease expires in real time, but its renewal follows the clock of `SteadyLoop`, which can be many times
    slower. The lease therefore outlasts the test, and a server that resigns waits for the revocation.
    """
    monkeypatch.setattr("edgekube.apiserver.store.etcd.election.REVOKE_SECONDS", 20)
    monkeypatch.setattr("edgekube.server.app.ha.replica.Election", partial(Election, lease_seconds=600))
