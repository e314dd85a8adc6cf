"""Create the server's keys, certificates and tokens, and renew certificates before they expire.

A Raspberry Pi has no battery-backed clock and can boot with any date. Certificates are therefore not renewed
while the clock is implausibly far from the time of the last write to the store.
"""

import logging
import os
import socket
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from edgekube.client import kubeconfig
from edgekube.config.cluster_name import check_name, claim_name, stored_name
from edgekube.config.joining import authority_history
from edgekube.config.joining.join_tokens import InvalidToken, JoinToken
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.host.board.interfaces import own_addresses
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import write_mirrored
from edgekube.lib.filesystem.files import write_changed
from edgekube.lib.net.hosts import url_host
from edgekube.lib.problems import EXPECTED
from edgekube.server.broker.mosquitto import gateway_user
from edgekube.server.security import ca_rotation, server_files
from edgekube.server.security.secrets_encryption import encode_configuration, new_key

log = logging.getLogger(__name__)

ADMIN = pki.Subject(name="kubernetes-admin", organizations=("system:masters",))
HUB = pki.Subject(name="hub")
HUB_DOWN = pki.Subject(name="hub-down")
FRONT_PROXY = pki.Subject(name="front-proxy-client")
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
    dashboard: pki.KeyPair
    """The CA that signs the certificate of the MQTT broker for dashboards."""


@dataclass(frozen=True, slots=True)
class Credentials:
    """The keys, certificates and tokens that the server uses."""

    authorities: "Authorities"
    service_account_key: bytes
    admin_token: str
    node_token: JoinToken
    also_accepted: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    """The files with the keys that the server accepts during a CA rotation, but does not sign with."""

    def accepted(self, name: str) -> tuple[pki.KeyPair, ...]:
        """Return the accepted generations of one of `authorities`, starting with the one that signs."""
        other = ca_rotation.authority_in(self.also_accepted, name)
        return (getattr(self.authorities, name.replace("-", "_")), *((other,) if other else ()))

    def trusted(self, name: str) -> bytes:
        """Return the PEM certificates of the CAs that `accepted` returns."""
        return b"".join(each.certificate for each in self.accepted(name))


def prepare(options: ServerOptions, paths: ServerPaths, *, now: datetime | None = None) -> Credentials:
    """Load the server's credentials, create those that do not exist, and write the kubeconfigs.

    Call `edgekube.server.snapshots.recovery.recover_files` first. It ensures that an existing cluster lacks
    no key that must not be created again.

    Args:
        options: The server options.
        paths: The paths of the server's files.
        now: The wall-clock time, or None for the current time.

    Raises:
        ClusterNameError: The data directory belongs to a cluster with a different name.
    """
    check_name(options.cluster, paths)
    now = now or datetime.now(UTC)
    ca_rotation.install(paths.root)
    for name in server_files.AUTHORITIES:
        if name not in server_files.REPLICA_AUTHORITIES or options.is_replicated:
            _create_authority(paths, name, now=now)
    key = _read_or_create(paths, server_files.SERVICE_ACCOUNT_KEY)
    token = _read_or_create(paths, "admin-token")
    if not stored_name(paths):
        _read_or_create(paths, server_files.BACKUP_KEY)
        _read_or_create(paths, server_files.ENCRYPTION_CONFIG, create=lambda: encode_configuration(new_key()))
    # The name is written last, so its presence proves that all keys were created.
    claim_name(options.cluster, paths)
    renew(options, paths, now)
    authorities = _authorities(paths)
    node_token = _node_token(paths, authorities.server)
    return Credentials(authorities, key, token.decode().strip(), node_token, _also_accepted(paths))


def _also_accepted(paths: ServerPaths) -> Mapping[str, bytes]:
    rotation = ca_rotation.load(paths.root)
    return rotation.also_accepted if rotation else {}


def _write_trusted(paths: ServerPaths) -> None:
    """Write the files with which the server and its child processes verify certificates."""
    other = _also_accepted(paths)
    names = {f"tls/{name}-ca.crt": name for name in server_files.AUTHORITIES}
    for file, certificate in server_files.read_files(paths.root, names).items():
        write_changed(paths.trusted(names[file]), certificate + other.get(file, b""), mode=0o644)


def _read_or_create(paths: ServerPaths, name: str, *, create: Callable[[], bytes] | None = None) -> bytes:
    try:
        return server_files.read_file(paths.root, name)
    except FileNotFoundError:
        server_files.write_file(paths.root, name, data := (create or server_files.SECRET_FILES[name])())
        return data


def renew(options: ServerOptions, paths: ServerPaths, now: datetime, *, force: bool = False) -> bool:
    """Issue the certificates that are missing, damaged or due for renewal, and update the kubeconfigs.

    Args:
        options: The server options, which determine the host names and addresses in the certificates.
        paths: The paths of the server's files.
        now: The current wall-clock time. If it is implausible, no certificate is renewed because of its age.
        force: Whether to reissue all certificates with new keys, even if they are not due.

    Returns:
        True if at least one certificate was issued.

    Raises:
        DamagedFile: A CA and its second copy are both damaged.
        OSError: A CA is missing, or a file cannot be written.
    """
    tls = paths.tls
    authorities = _authorities(paths)
    api = pki.Subject(name="kube-apiserver", hosts=_api_hosts(options))
    broker = pki.Subject(
        name="broker", hosts=("127.0.0.1", "localhost", options.advertise, *_shared_hosts(options))
    )
    clock_problem = find_clock_problem(paths, now)
    if clock_problem:
        log.warning(
            "%s: certificates are not renewed until the clock is correct", clock_problem, extra=EXPECTED
        )
    else:
        _touch_idle_data(paths, now)
    leaves = (
        ("apiserver", authorities.server, api),
        ("broker", authorities.broker, broker),
        ("dashboard-broker", authorities.dashboard, replace(api, name="dashboard-broker")),
        ("hub", authorities.broker, HUB),
        ("hub-down", authorities.broker, HUB_DOWN),
        ("admin", authorities.client, ADMIN),
        ("front-proxy-client", authorities.front_proxy, FRONT_PROXY),
        *(_multi_server_leaves(options, paths, broker=authorities.broker) if options.is_replicated else ()),
    )
    _write_trusted(paths)
    cross_certificates = authority_history.cross_certificates(paths.api_authority)
    is_issued = False
    for stem, signer, subject in leaves:
        chain = cross_certificates if signer == authorities.server else b""
        files = (tls / f"{stem}.crt", tls / f"{stem}.key")
        if force or not _is_usable(files, signer, subject, chain=chain, now=None if clock_problem else now):
            extended = _with_earlier_addresses(subject, files[0])
            pair = pki.issue(signer, extended, datetime.now(UTC) if clock_problem else now)
            pki.KeyPair(pair.certificate + chain, pair.key).save(*files)
            is_issued = True
    access = kubeconfig.ClientConfig(
        server=f"https://{url_host(options.external)}:{options.external_port or options.port}",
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
    return is_issued


def _with_earlier_addresses(subject: pki.Subject, certificate: Path) -> pki.Subject:
    """Add the addresses of the previous serving certificate that this machine still has.

    When a server moves from Wi-Fi to a cable, for example, its clients keep using the Wi-Fi address.
    """
    if subject.is_peer or not subject.hosts:
        return subject
    try:
        kept = pki.hosts_of(certificate.read_bytes()) & own_addresses()
    except Exception:  # noqa: BLE001 - the errors for a damaged certificate have no common base class
        return subject
    return replace(subject, hosts=(*subject.hosts, *sorted(kept - set(subject.hosts))))


def _multi_server_leaves(
    options: ServerOptions, paths: ServerPaths, *, broker: pki.KeyPair
) -> list[tuple[str, pki.KeyPair, pki.Subject]]:
    """Return the additional certificates that a server needs in a multi-server control plane.

    The `peer` certificate is for connections between servers. The `etcd` certificate is for the etcd member
    and for connections to etcd. The `streams` certificate is for the MQTT client that carries logs, exec,
    attach and port-forward.
    """
    hosts = (options.advertise,)
    return [
        *(
            (name, _authority(paths, name), pki.Subject(name=name, hosts=hosts, is_peer=True))
            for name in server_files.REPLICA_AUTHORITIES
        ),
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
        os.utime(newest, (now.timestamp(), now.timestamp()), follow_symlinks=False)


def _data_files(paths: ServerPaths) -> list[Path]:
    files = (
        paths.store,
        paths.store.with_name(f"{paths.store.name}-wal"),
        paths.etcd / "member" / "snap" / "db",
    )
    return [file for file in files if file.exists()]


def _authorities(paths: ServerPaths) -> Authorities:
    return Authorities(
        server=_authority(paths, "server"),
        client=_authority(paths, "client"),
        broker=_authority(paths, "broker"),
        front_proxy=_authority(paths, "front-proxy"),
        dashboard=_authority(paths, "dashboard"),
    )


def _authority(paths: ServerPaths, name: str) -> pki.KeyPair:
    return pki.KeyPair(
        server_files.read_file(paths.root, f"tls/{name}-ca.crt"),
        server_files.read_file(paths.root, f"tls/{name}-ca.key"),
    )


def _create_authority(paths: ServerPaths, name: str, *, now: datetime) -> None:
    """Create a CA unless it exists."""
    try:
        _authority(paths, name)
    except FileNotFoundError:
        authority = ca_rotation.new_authority(name, now)
        server_files.write_file(paths.root, f"tls/{name}-ca.key", authority.key)
        server_files.write_file(paths.root, f"tls/{name}-ca.crt", authority.certificate)


def _is_usable(
    files: tuple[Path, Path],
    authority: pki.KeyPair,
    subject: pki.Subject,
    *,
    chain: bytes,
    now: datetime | None,
) -> bool:
    """Return whether the files of a certificate and its key can stay in use.

    A certificate is usable if it and its key are intact, `authority` signed it, `chain` follows it, it covers
    all hosts, and more than half of its lifetime is left. Its notBefore time must also be no later than that
    of the CA certificate. If `now` is None, the time is unknown and the remaining lifetime is ignored.
    """
    with suppress(OSError):
        pair = pki.KeyPair.load(*files)
        old = pair.certificate.removesuffix(chain)
        return (
            old + chain == pair.certificate
            and pki.is_intact_pair(pki.KeyPair(old, pair.key), authority.certificate)
            and (now is None or pki.not_after(old) - now > pki.LEAF_LIFETIME / 2)
            and pki.not_before(old) <= pki.not_before(authority.certificate)
            and pki.hosts_of(old) >= set(subject.hosts)
        )
    return False


def _api_hosts(options: ServerOptions) -> tuple[str, ...]:
    names = ("kubernetes", "kubernetes.default", "kubernetes.default.svc")
    full = f"kubernetes.default.svc.{options.cluster_domain}"
    addresses = ("127.0.0.1", "::1", options.advertise, options.external, options.kubernetes_address)
    published = (options.published_address,) if options.published_address else ()
    # The kernel accepts any host name, but a certificate does not.
    host_name = socket.gethostname()
    own = (host_name,) if host_name and host_name.isascii() else ()
    return tuple(
        dict.fromkeys(("localhost", *own, *names, full, *addresses, *published, *_shared_hosts(options)))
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
    write_mirrored(paths.node_token, f"{token}\n".encode())
    return token
