"""Create the server's keys, certificates and tokens, and renew certificates before they expire.

A Raspberry Pi has no battery-backed clock and can boot with any date. Certificates are therefore not renewed
while the clock is implausibly far from the time of the last write to the store.
"""

import logging
import os
import secrets
import socket
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from edgekube.board.preflight import EARLIEST_CLOCK
from edgekube.broker.mosquitto import gateway_user
from edgekube.client import kubeconfig
from edgekube.config.cluster_name import claim_name
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib import pki
from edgekube.lib.filesystem.files import write_atomic, write_changed
from edgekube.lib.net.hosts import url_host
from edgekube.security.join_tokens import InvalidToken, JoinToken

log = logging.getLogger(__name__)

ADMIN = pki.Subject(name="kubernetes-admin", organizations=("system:masters",))
HUB = pki.Subject(name="hub")
HUB_DOWN = pki.Subject(name="hub-down")
FRONT_PROXY = pki.Subject(name="front-proxy-client")
CA_NOT_BEFORE = datetime.fromtimestamp(EARLIEST_CLOCK, UTC)
"""The start of the validity period of every CA certificate."""
MAX_CLOCK_BEHIND = timedelta(days=1)
"""The clock is implausible if it is more than this far before the last write to the store."""
MAX_CLOCK_AHEAD = timedelta(days=180)
"""The clock is implausible if it is more than this far after the last write to the store."""
TOUCH_AFTER = timedelta(days=30)
"""The age at which the modification time of an idle store is refreshed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Authorities:
    """The cluster's certificate authorities (CAs).

    Each purpose, such as API clients or MQTT, has its own CA. A certificate from one CA is not accepted for
    another purpose.
    """

    server: pki.KeyPair
    """The CA that signs API server certificates.

    Clients, pods and joining nodes use it to verify the cluster.
    """
    client: pki.KeyPair
    """The CA that signs the certificates of API clients."""
    broker: pki.KeyPair
    """The CA that signs the certificates of the MQTT brokers and their clients."""
    front_proxy: pki.KeyPair
    """The CA that signs the certificate with which this server authenticates to extension API servers."""


@dataclass(frozen=True, slots=True)
class Credentials:
    """The keys, certificates and tokens that the server uses."""

    authorities: "Authorities"
    service_account_key: bytes
    admin_token: str
    node_token: JoinToken


def prepare(options: ServerOptions, paths: ServerPaths) -> Credentials:
    """Load or create all of the server's credentials, and write the administrator's kubeconfig.

    Raises:
        ClusterNameError: The data directory belongs to a cluster with a different name.
    """
    claim_name(options.cluster, paths)
    now = datetime.now(UTC)
    tls = paths.tls
    authorities = _authorities(tls, now)
    renew(options, paths, now)
    key = tls / "service-account.key"
    if not key.exists():
        write_atomic(key, pki.new_key())
    if not paths.admin_token.exists():
        write_atomic(paths.admin_token, secrets.token_urlsafe(32).encode())
    return Credentials(
        authorities,
        key.read_bytes(),
        paths.admin_token.read_text().strip(),
        _node_token(paths, authorities.server),
    )


def renew(options: ServerOptions, paths: ServerPaths, now: datetime) -> bool:
    """Issue the certificates that are missing or due for renewal, and update the kubeconfigs.

    Args:
        options: The server options, which determine the host names and addresses in the certificates.
        paths: The paths of the server's files.
        now: The current wall-clock time. If it is implausible, no certificate is renewed because of its age.

    Returns:
        True if at least one certificate was issued.
    """
    tls = paths.tls
    authorities = _authorities(tls, now)
    api = pki.Subject(name="kube-apiserver", hosts=_api_hosts(options))
    broker = pki.Subject(
        name="broker", hosts=("127.0.0.1", "localhost", options.advertise, *_shared_hosts(options))
    )
    clock_problem = find_clock_problem(paths, now)
    if clock_problem:
        log.warning("%s: certificates are not renewed until the clock is correct", clock_problem)
    else:
        _touch_idle_data(paths, now)
    leaves = (
        ("apiserver", authorities.server, api),
        ("broker", authorities.broker, broker),
        ("hub", authorities.broker, HUB),
        ("hub-down", authorities.broker, HUB_DOWN),
        ("admin", authorities.client, ADMIN),
        ("front-proxy-client", authorities.front_proxy, FRONT_PROXY),
        *(
            _multi_server_leaves(options, _authority(tls, "peer-ca", now), broker=authorities.broker)
            if options.is_replicated
            else ()
        ),
    )
    issued = [
        _ensure_leaf(tls, stem, signer, subject, now=None if clock_problem else now)
        for stem, signer, subject in leaves
    ]
    access = kubeconfig.ClientConfig(
        server=f"https://{url_host(options.external)}:{options.external_port}",
        authority=authorities.server.certificate,
        certificate=(tls / "admin.crt").read_bytes(),
        key=(tls / "admin.key").read_bytes(),
    )
    write_changed(paths.kubeconfig, kubeconfig.render(access, name=options.cluster).encode())
    if options.virtual_ip:
        remote = access._replace(server=f"https://{url_host(options.virtual_ip)}:{options.port}")
        write_changed(paths.remote_kubeconfig, kubeconfig.render(remote, name=options.cluster).encode())
    else:
        paths.remote_kubeconfig.unlink(missing_ok=True)
    return any(issued)


def _multi_server_leaves(
    options: ServerOptions, peers: pki.KeyPair, *, broker: pki.KeyPair
) -> list[tuple[str, pki.KeyPair, pki.Subject]]:
    """Return the additional certificates that a server needs in a multi-server control plane.

    The `peer` certificate is for connections to etcd and the other servers. The `streams` certificate is for
    the MQTT client that carries logs, exec, attach and port-forward.
    """
    hosts = (options.advertise,)
    return [
        ("peer", peers, pki.Subject(name="peer", hosts=hosts, is_peer=True)),
        # The address is also listed as a host, so that the certificate is reissued when it changes.
        ("streams", broker, pki.Subject(name=gateway_user(options.advertise), hosts=hosts, is_peer=True)),
    ]


def _shared_hosts(options: ServerOptions) -> tuple[str, ...]:
    return tuple(filter(None, (options.virtual_ip, *options.tls_san)))


def find_clock_problem(paths: ServerPaths, now: datetime) -> str:
    """Check the clock against the time of the last write to the store.

    Returns:
        A message that explains why the clock must be wrong, or "" if the clock is plausible.
    """
    times = [file.stat().st_mtime for file in _data_files(paths)]
    if not times:
        return ""
    stored = datetime.fromtimestamp(max(times), UTC)
    if stored - MAX_CLOCK_BEHIND <= now <= stored + MAX_CLOCK_AHEAD:
        return ""
    return (
        f"the clock shows {now:%Y-%m-%d %H:%M} UTC, but this server's data was last written at "
        f"{stored:%Y-%m-%d %H:%M}"
    )


def _touch_idle_data(paths: ServerPaths, now: datetime) -> None:
    """Update the modification time of the store's file if it has not been written recently.

    The server treats a clock that is far from that time as wrong. Without this update, an idle cluster would
    eventually reject a correct clock.
    """
    newest = max(_data_files(paths), key=os.path.getmtime, default=None)
    if newest is not None and newest.stat().st_mtime < (now - TOUCH_AFTER).timestamp():
        os.utime(newest, (now.timestamp(), now.timestamp()))


def _data_files(paths: ServerPaths) -> list[Path]:
    files = (
        paths.store,
        paths.store.with_name(f"{paths.store.name}-wal"),
        paths.etcd / "member" / "snap" / "db",
    )
    return [file for file in files if file.exists()]


def _authorities(tls: Path, now: datetime) -> Authorities:
    """Load the CAs, and create any that are missing."""
    return Authorities(
        server=_authority(tls, "server-ca", now),
        client=_authority(tls, "client-ca", now),
        broker=_authority(tls, "broker-ca", now),
        front_proxy=_authority(tls, "front-proxy-ca", now),
    )


def _authority(tls: Path, stem: str, now: datetime) -> pki.KeyPair:
    certificate = tls / f"{stem}.crt"
    key = tls / f"{stem}.key"
    try:
        return pki.KeyPair.load(certificate, key)
    except FileNotFoundError:
        # The clock may be wrong at the first start, so the CA is valid from a fixed date in the past.
        authority = pki.new_authority(f"edgekube-{stem}", max(now, CA_NOT_BEFORE), begin=CA_NOT_BEFORE)
        authority.save(certificate, key)
        return authority


def _ensure_leaf(
    tls: Path, stem: str, authority: pki.KeyPair, subject: pki.Subject, *, now: datetime | None
) -> bool:
    """Issue `<stem>.crt` and `<stem>.key` unless usable ones exist. Return True if they were issued.

    An existing certificate is usable if `authority` signed it, it covers all hosts, and more than half of its
    lifetime is left. Its notBefore time must also be no later than that of the CA certificate. If `now` is
    None, the time is unknown and the remaining lifetime is ignored.
    """
    certificate = tls / f"{stem}.crt"
    key = tls / f"{stem}.key"
    if certificate.exists() and key.exists():
        old = certificate.read_bytes()
        fresh = now is None or pki.not_after(old) - now > pki.LEAF_LIFETIME / 2
        begun = pki.not_before(old) <= pki.not_before(authority.certificate)
        if (
            fresh
            and begun
            and pki.is_issued_by(old, authority.certificate)
            and pki.hosts_of(old) >= set(subject.hosts)
        ):
            return False
    pki.issue(authority, subject, now or datetime.now(UTC)).save(certificate, key)
    return True


def _api_hosts(options: ServerOptions) -> tuple[str, ...]:
    names = ("kubernetes", "kubernetes.default", "kubernetes.default.svc")
    full = f"kubernetes.default.svc.{options.cluster_domain}"
    addresses = ("127.0.0.1", "::1", options.advertise, options.external, options.kubernetes_address)
    published = (options.published_address,) if options.published_address else ()
    return tuple(
        dict.fromkeys(
            ("localhost", socket.gethostname(), *names, full, *addresses, *published, *_shared_hosts(options))
        )
    )


def _node_token(paths: ServerPaths, authority: pki.KeyPair) -> JoinToken:
    try:
        token = JoinToken.parse(paths.node_token.read_text())
    except (FileNotFoundError, InvalidToken):
        return renew_node_token(paths, authority)
    # Restoring a snapshot may have replaced the CA. A token for the old CA is then useless.
    return (
        token
        if token.authority == pki.fingerprint(authority.certificate)
        else renew_node_token(paths, authority)
    )


def renew_node_token(paths: ServerPaths, authority: pki.KeyPair) -> JoinToken:
    """Create a new join token for nodes, write it to the token file and return it."""
    token = JoinToken.new(pki.fingerprint(authority.certificate))
    write_atomic(paths.node_token, f"{token}\n".encode())
    return token
