"""Implement `edgekube node upgrade`, which installs edgekube or security updates on the fleet."""

import argparse
import hashlib
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from edgekube.api.edge.host_changes import PACKAGE, UPDATES
from edgekube.api.helpers.node_labels import CONTROL_PLANE_LABELS
from edgekube.cli.node import host_changes
from edgekube.cli.parsing import UsageError, describe
from edgekube.cli.session import Session
from edgekube.cli.terminal import warn
from edgekube.install.host_changes.manifests import ARCHITECTURES

PACKAGE_NAME = re.compile(rf"edgekube_(\d[A-Za-z0-9.+~-]*)_({'|'.join(ARCHITECTURES)})\.deb")


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The servers get a new version first, one at a time and after a snapshot. The nodes follow in waves,
        and offline nodes catch up. Each machine verifies the package with the key that it already trusts,
        and goes back if it does not stay healthy.

        Security updates reach the servers last, and reboot a machine if necessary. They cannot be undone,
        so a failure only stops the waves. They leave out held packages, and the kernel and firmware of a
        Raspberry Pi. To update that kernel safely, see `edgekube node try-boot`.
        """,
        examples="""
        # Upgrade edgekube. SHA256SUMS and SHA256SUMS.sig must be next to the packages
        edgekube node upgrade edgekube_0.3.0_arm64.deb edgekube_0.3.0_armhf.deb

        # Install the operating system's security updates
        edgekube node upgrade --security
        """,
    )
    parser.add_argument(
        "packages", nargs="*", type=Path, metavar="PACKAGE", help="a signed package for each architecture"
    )
    parser.add_argument("--security", action="store_true", help="install security updates instead")
    parser.add_argument(
        "--servers-upgraded",
        action="store_true",
        help="confirm that the servers without an agent already have the new version",
    )
    host_changes.add_options(parser)


def run(session: Session, options: argparse.Namespace) -> None:
    """Start the rollout of a package or of security updates."""
    if options.security == bool(options.packages):
        raise UsageError("specify either packages or --security")
    change = host_changes.new_change(session, options, kind=UPDATES if options.security else PACKAGE)
    if options.security:
        if not change.nodes and not _includes_all_servers(session):
            warn("a server has no agent or is left out, so it gets no security updates. Use apt on it.")
        host_changes.submit(session, change, summary="Install security updates")
        print(
            "Held packages and a Raspberry Pi's kernel and firmware are left out. "
            "`edgekube node list` counts them as manual updates."
        )
        return
    if change.nodes:
        raise UsageError("all nodes get a new version. To hold one back, use `edgekube rollout pin`")
    versions, packages = _read_packages(options.packages)
    _check_fleet(session, packages, are_servers_upgraded=options.servers_upgraded)
    summary = f"Upgrade to {' and '.join(versions.split())}"
    host_changes.submit(session, replace(change, name=versions), summary=summary, packages=packages)


def _read_packages(files: Sequence[Path]) -> tuple[str, dict[str, Path]]:
    """Return the versions, and the package of each architecture. Only the nodes verify the signature."""
    versions = set()
    packages = {}
    for file in files:
        match = PACKAGE_NAME.fullmatch(file.name)
        if match is None:
            raise UsageError(f"{file} must have its original name, such as edgekube_0.3.0_arm64.deb")
        line = f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}"
        if not (file.with_name("SHA256SUMS").is_file() and file.with_name("SHA256SUMS.sig").is_file()):
            raise UsageError(f"{file} is not signed. SHA256SUMS and SHA256SUMS.sig must be next to it")
        if line.encode() not in file.with_name("SHA256SUMS").read_bytes().splitlines():
            raise UsageError(f"{file} does not match SHA256SUMS. Download it again")
        if ARCHITECTURES[match[2]] in packages:
            raise UsageError(f"there are several packages for {match[2]}. Pass only one of them")
        versions.add(match[1])
        packages[ARCHITECTURES[match[2]]] = file
    # The Debian revision depends on the libraries that each architecture bundles.
    if len({each.partition("-")[0] for each in versions}) > 1:
        raise UsageError(f"the packages must have one version, but have {', '.join(sorted(versions))}")
    return " ".join(sorted(versions)), packages


def _check_fleet(session: Session, packages: Mapping[str, Path], *, are_servers_upgraded: bool) -> None:
    """Raise UsageError if the upgrade cannot reach a node or a server."""
    for name, node in host_changes.included_nodes(session).items():
        labels = node["metadata"].get("labels", {})
        if (architecture := labels.get("kubernetes.io/arch")) and architecture not in packages:
            raise UsageError(
                f"node {name} needs a package for {architecture}. Add it to the command.\n"
                + host_changes.EXCLUSION_HINT
            )
    if not are_servers_upgraded and not _includes_all_servers(session):
        raise UsageError(
            "the servers must be upgraded first, but one of them has no agent or is left out. Run "
            "`sudo edgekube upgrade PACKAGE` on it, and then repeat this command with --servers-upgraded"
        )


def _includes_all_servers(session: Session) -> bool:
    """Return whether each server has an agent that takes part in changes."""
    server_nodes = sum(
        any(each in node["metadata"].get("labels", {}) for each in CONTROL_PLANE_LABELS)
        for node in host_changes.included_nodes(session).values()
    )
    slices = session.get(
        "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
        fieldSelector="metadata.name=kubernetes",
    )
    servers = sum(len(each.get("endpoints") or ()) for each in slices["items"])
    return server_nodes >= max(1, servers)
