"""Keys and certificates of the server: created at the first start, renewed when due."""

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
CA_BEGIN = datetime.fromtimestamp(EARLIEST_CLOCK, UTC)
MAX_BEHIND = timedelta(days=1)
MAX_AHEAD = timedelta(days=180)
"""How far the clock may be from when the server's data were last written."""
TOUCH_AFTER = timedelta(days=30)


@dataclass(frozen=True, slots=True, kw_only=True)
class Authorities:
    """The cluster's CAs, one for each audience: no audience accepts certificates of another's CA."""

    server: pki.KeyPair
    """Of API servers: what clients, pods and joining nodes know the cluster by."""
    client: pki.KeyPair
    """Of clients of the API."""
    broker: pki.KeyPair
    """Of the MQTT brokers and those who may connect to them."""
    front_proxy: pki.KeyPair
    """Of the certificate that extension servers know this server by."""


@dataclass(frozen=True, slots=True)
class Credentials:
    """Keys, certificates and tokens that the server uses."""

    authorities: "Authorities"
    service_account_key: bytes
    admin_token: str
    node_token: JoinToken


def prepare(options: ServerOptions, paths: ServerPaths) -> Credentials:
    """Load or make everything, and write the administrator's kubeconfig. Raises ClusterNameError."""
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
    """Make what is missing or ends too soon of the certificates that the authorities sign; tell whether any was new."""
    tls = paths.tls
    authorities = _authorities(tls, now)
    api = pki.Subject(name="kube-apiserver", hosts=_api_hosts(options))
    broker = pki.Subject(
        name="broker", hosts=("127.0.0.1", "localhost", options.advertise, *_shared_hosts(options))
    )
    doubt = clock_doubt(paths, now)
    if doubt:
        log.warning("%s: certificates are not renewed until it is right", doubt)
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
            _replica_leaves(options, _authority(tls, "peer-ca", now), broker=authorities.broker)
            if options.is_replicated
            else ()
        ),
    )
    made = [_leaf(tls, stem, signer, subject, now=None if doubt else now) for stem, signer, subject in leaves]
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
    return any(made)


def _replica_leaves(
    options: ServerOptions, peers: pki.KeyPair, *, broker: pki.KeyPair
) -> list[tuple[str, pki.KeyPair, pki.Subject]]:
    """Return what one of several servers needs besides: for etcd and the other servers, and for its stream gateway."""
    own = (options.advertise,)
    return [
        ("peer", peers, pki.Subject(name="peer", hosts=own, is_peer=True)),
        # With its address as a host, too, so that it is made anew for another.
        ("streams", broker, pki.Subject(name=gateway_user(options.advertise), hosts=own, is_peer=True)),
    ]


def _shared_hosts(options: ServerOptions) -> tuple[str, ...]:
    return tuple(filter(None, (options.virtual_ip, *options.tls_san)))


def clock_doubt(paths: ServerPaths, now: datetime) -> str:
    """Return why the clock cannot be true, going by what was stored last; "" if it may be."""
    times = [file.stat().st_mtime for file in _data_files(paths)]
    if not times:
        return ""
    stored = datetime.fromtimestamp(max(times), UTC)
    if stored - MAX_BEHIND <= now <= stored + MAX_AHEAD:
        return ""
    return f"the clock says {now:%Y-%m-%d %H:%M} UTC, but this server's data were last written at {stored:%Y-%m-%d %H:%M}"


def _touch_idle_data(paths: ServerPaths, now: datetime) -> None:
    """Note that time has passed: a cluster in which nothing is written would come to doubt a true clock."""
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
    """Load the CAs, made at need."""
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
        # From a date that is over on every clock: nobody knows whether that of a first start is right.
        authority = pki.new_authority(f"edgekube-{stem}", max(now, CA_BEGIN), begin=CA_BEGIN)
        authority.save(certificate, key)
        return authority


def _leaf(
    tls: Path, stem: str, authority: pki.KeyPair, subject: pki.Subject, *, now: datetime | None
) -> bool:
    """
    Make `stem`.crt and .key unless good ones are there: same CA and begin, all hosts, more than half their life left.

    `now` None: the time is not known, so how much is left does not matter.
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
    # A restore may have brought another CA.
    return (
        token
        if token.authority == pki.fingerprint(authority.certificate)
        else renew_node_token(paths, authority)
    )


def renew_node_token(paths: ServerPaths, authority: pki.KeyPair) -> JoinToken:
    """Write a new join token for nodes and return it."""
    token = JoinToken.new(pki.fingerprint(authority.certificate))
    write_atomic(paths.node_token, f"{token}\n".encode())
    return token
