"""Inspect the edgekube services installed on this machine, and validate changes to their settings."""

import contextlib
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from edgekube import __version__
from edgekube.client import kubeconfig
from edgekube.client.errors import KubeconfigError
from edgekube.config import membership
from edgekube.config.joining import token_erasure
from edgekube.config.membership import Membership, NotJoined
from edgekube.config.options import ServerOptions
from edgekube.config.paths import RUN, AgentPaths, ServerPaths
from edgekube.host.board.facts import serial_number
from edgekube.host.board.system_files import SystemFiles
from edgekube.install import fixed_settings, systemd, units
from edgekube.install.install import DesiredInstallation, ObservedServices, fingerprint
from edgekube.install.settings import AGENT, BOTH, SANDBOX, SERVER, Settings, as_text, below, local_url
from edgekube.install.steps import ProvisionError, content_of
from edgekube.lib.filesystem.checked import mirror_exists
from edgekube.lib.filesystem.files import write_unsynced
from edgekube.lib.version import package_version

ROOT = Path("/")
FINGERPRINTS = RUN / "services"
SOURCE_INSTALL = Path("/opt/edgekube")
"""The directory into which `make up` installs edgekube and kubectl. See tools/install."""
SOURCE_INSTALL_LINKS = Path("/usr/local/bin")
START_OVER = "to start over, which deletes all data and volumes, run: sudo edgekube uninstall"


def is_installed() -> bool:
    """Return True if edgekube is installed as systemd services on this machine."""
    return systemd.is_booted() and (units.FOLDER / units.SLICE).exists()


def is_source_install() -> bool:
    """Return whether the running edgekube was installed from source by `make up`."""
    return Path(sys.prefix) == SOURCE_INSTALL / "venv" and Path(sys.prefix, "SOURCE_DIGEST").exists()


def _build() -> str:
    """Return an ID of the installed edgekube build.

    The ID changes when edgekube is replaced, which shows that its systemd services must be restarted.
    """
    source_digest = content_of(Path(sys.prefix, "SOURCE_DIGEST")) or b""
    return package_version() or source_digest.decode().strip() or __version__


def desired(
    settings: Settings, arguments: Mapping[str, Sequence[str]], *, token: bytes | None = None
) -> DesiredInstallation:
    """Return the desired state of this machine's edgekube services for the given settings.

    Args:
        settings: The machine's settings.
        arguments: The command-line arguments of each service, keyed by service name.
        token: A join token to install, if any.
    """
    packaged = package_version()
    program = ("/usr/bin/edgekube",) if packaged else (sys.executable, "-m", "edgekube.cli.main")
    return DesiredInstallation(
        settings=settings, arguments=arguments, program=program, build=_build(), token=token
    )


def observe() -> ObservedServices:
    """Return the state of each edgekube systemd unit, and the fingerprint of each service.

    A fingerprint identifies the arguments, unit file and build with which the service started.

    Raises:
        ProvisionError: systemd cannot be queried.
    """
    fingerprints = {file.name: file.read_text() for file in FINGERPRINTS.glob("*.service")}
    return ObservedServices(states=systemd.unit_states(units.all_names()), fingerprints=fingerprints)


def record_start(service: str, arguments: Sequence[str]) -> None:
    """Record a fingerprint of the arguments, unit file and build with which a service starts.

    Write errors are ignored, because a missing fingerprint only causes one unnecessary restart.
    """
    name = units.unit_name(service)
    with contextlib.suppress(OSError):
        digest = fingerprint(arguments, unit=(units.FOLDER / name).read_text(), build=_build())
        write_unsynced(FINGERPRINTS / name, digest.encode())


def member(settings: Settings) -> Membership | None:
    """Return the record that this node saved when it joined a cluster, or None if it has not."""
    try:
        return membership.load(AgentPaths(settings.data_dir / AGENT).membership)
    except NotJoined:
        return None


def has_joined(settings: Settings, root: Path) -> bool:
    """Return whether the service that uses the installed join token no longer needs its secret.

    Args:
        settings: The machine's settings.
        root: The directory at which the machine's file system is mounted.
    """
    from edgekube.server.ha.state import MembershipError, Phase, load_state  # noqa: PLC0415 - loads the etcd client

    data_dir = below(root, settings.data_dir)
    if SERVER not in settings.services:
        return token_erasure.has_joined(AgentPaths(data_dir / AGENT), serial_number(SystemFiles(root)))
    try:
        state = load_state(ServerPaths(data_dir / SERVER))
    except MembershipError:
        return False
    return state is not None and state.phase is not Phase.REMOVED


def check_change(before: Settings, after: Settings) -> None:
    """Check that the installed settings can safely change from `before` to `after`.

    Raises:
        ProvisionError: The change would have no effect, split the cluster, or orphan pods and data.
    """
    joined = member(before) if AGENT in before.services else None
    has_cluster = SERVER in before.services and mirror_exists(ServerPaths(before.data_dir / SERVER).name)
    if (joined or has_cluster) and before.data_dir != after.data_dir:
        raise ProvisionError(
            f"data-dir: the data is in {before.data_dir}, and volumes depend on that path. To "
            "move it, run `sudo edgekube uninstall --keep-data`, copy the directory, mount the "
            f"copy at {before.data_dir}, and run `sudo edgekube install`",
            problem_reason="SettingsPending",
        )
    if has_cluster and SERVER in after.services:
        _check_cluster(before, after)
    if joined is None:
        return
    name = after.values.get("node-name")
    if name is not None and str(name) not in {str(before.values.get("node-name")), joined.node_name}:
        raise ProvisionError(
            f"node-name: this machine has joined as {joined.node_name} and cannot be renamed; {START_OVER}",
            problem_reason="SettingsPending",
        )
    is_promoted = before.role == AGENT and after.role in {BOTH, SANDBOX}
    if is_promoted and "server" not in after.values and not _has_taken_over(after):
        raise ProvisionError(
            f"role: this machine is a node of the cluster {joined.facts.cluster}, so it cannot create "
            f"a cluster of its own; {START_OVER}",
            problem_reason="SettingsPending",
        )
    for key in ("run-dir", "cgroup-root"):
        if is_installed() and before.values.get(key) != after.values.get(key):
            raise ProvisionError(
                f"{key}: this setting cannot change while pods run. Stop them first with: sudo edgekube down",
                problem_reason="SettingsPending",
            )


def _has_taken_over(settings: Settings) -> bool:
    """Return whether this node has restored the snapshot that it held for its server."""
    from edgekube.server.snapshots.succession import read_record  # noqa: PLC0415 - loads an HTTP client

    return bool(read_record(ServerPaths(settings.data_dir / SERVER)).predecessors)


def _check_cluster(before: Settings, after: Settings) -> None:
    """Reject changes to cluster-wide settings, such as the CIDRs.

    Nodes receive these settings when they join, so a later change would make the nodes disagree.
    """
    from edgekube.server.ha.state import load_state  # noqa: PLC0415 - avoids loading the etcd client

    state = load_state(ServerPaths(before.data_dir / SERVER))
    for key in fixed_settings.OF_CLUSTER:
        name = key.replace("-", "_")
        default = (state.settings if state else {}).get(name, getattr(ServerOptions(), name))
        old, new = (as_text(each.values.get(key, default)) for each in (before, after))
        if old != new:
            raise ProvisionError(
                f"{key}: this cluster uses {old}, which cannot be changed; {START_OVER}",
                problem_reason="SettingsPending",
            )


def is_api_ready(settings: Settings) -> bool:
    """Return True if the API server on this machine is ready."""
    from edgekube.install.local.up import Api  # noqa: PLC0415 - avoids loading an HTTP client

    try:
        access = kubeconfig.load((ServerPaths(settings.data_dir / SERVER).kubeconfig,))
    except KubeconfigError:
        return False
    return Api(access._replace(server=local_url(settings))).ready()
