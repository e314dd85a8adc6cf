"""Implement `edgekube user kubeconfig`, which prints or merges the server's admin kubeconfig."""

import argparse
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edgekube.cli.hints import repeat_with_sudo
from edgekube.cli.parsing import UsageError, add_cluster_dir, describe
from edgekube.cli.session import local_data_dir
from edgekube.client import kubeconfig
from edgekube.config.paths import LAB_STATE, ServerPaths
from edgekube.lib.formats import yaml

ALLOWED_FIELDS = {
    "cluster": {"server", "certificate-authority-data"},
    "user": {"client-certificate-data", "client-key-data", "token"},
}
"""The fields that a server writes. Others can run programs, read local files or disable verification."""


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The admin kubeconfig gives full access to the cluster, and only root can read it on the server. To
        give other people access, use `edgekube user add` instead.
        """,
        examples="""
        # On a server, let your own user run kubectl
        sudo edgekube user kubeconfig --merge

        # On a server, write a kubeconfig for another computer
        sudo edgekube user kubeconfig --server https://192.168.1.10:6443 > cluster.yaml

        # On that computer, add it to your kubeconfig
        edgekube user kubeconfig --from cluster.yaml --merge
        """,
    )
    add_cluster_dir(parser)
    parser.add_argument(
        "--merge",
        action="store_true",
        help="add a context to $KUBECONFIG or ~/.kube/config, keeping the existing entries",
    )
    parser.add_argument(
        "--into",
        type=Path,
        metavar="FILE",
        help="merge into this file (default: `$KUBECONFIG` or `~/.kube/config`)",
    )
    parser.add_argument(
        "--from",
        dest="source",
        type=Path,
        metavar="FILE",
        help=(
            "read the kubeconfig from this file, which `edgekube user kubeconfig` printed on a server. Use - "
            "for standard input (default: this machine's admin kubeconfig)"
        ),
    )
    parser.add_argument(
        "--server",
        default="",
        metavar="URL",
        help=(
            "the URL at which this computer reaches the API server (default: the URL in the source "
            "kubeconfig)"
        ),
    )
    parser.add_argument("--name", default="", help="the name of the context (default: the cluster's name)")
    parser.add_argument(
        "--dry-run", action="store_true", help="only report whether merging would change your kubeconfig file"
    )


def run(options: argparse.Namespace) -> None:
    """Print the admin kubeconfig, or merge it into the user's kubeconfig."""
    data_dir = Path(options.data_dir or local_data_dir())
    paths = ServerPaths(data_dir / "server")
    has_virtual_ip = os.path.exists(paths.remote_kubeconfig)  # noqa: PTH110 - Path.exists raises PermissionError
    # A lab's virtual IP exists only inside the lab. On the host's network, it may belong to another device.
    uses_virtual_ip = has_virtual_ip and not (data_dir.resolve().parent / LAB_STATE).exists()
    source = options.source or (paths.remote_kubeconfig if uses_virtual_ip else paths.kubeconfig)
    text = _read(source)
    merging = options.merge or options.into
    if not (merging or options.server or options.name):
        sys.stdout.write(text)
        return
    new = kubeconfig.parse(text, source)
    if any(len(new.get(section) or ()) != 1 for section in ("clusters", "users")):
        raise UsageError(
            f"{source}: the kubeconfig must contain exactly one cluster and one user. "
            "Use the output of `edgekube user kubeconfig` on a server"
        )
    if options.source:
        _check_foreign(new, source)
    (cluster,) = new["clusters"]
    cluster["name"] = options.name or cluster["name"]
    cluster["cluster"]["server"] = options.server or cluster["cluster"]["server"]
    if merging:
        _merge(new, options, source=source, server=None if options.source else paths)
    else:
        sys.stdout.write(yaml.dump(kubeconfig.merge_into({}, new)[0]))


def _check_foreign(new: Mapping[str, Any], source: Path) -> None:
    """Raise UsageError unless a kubeconfig from another machine has only a URL, a CA and credentials."""
    remedy = "The file may be forged. Use the output of `edgekube user kubeconfig` on a server that you trust"
    for section, allowed in ALLOWED_FIELDS.items():
        fields = new[f"{section}s"][0].get(section)
        if not isinstance(fields, dict):
            raise UsageError(f"{source}: {section} must be a mapping. {remedy}")
        for name, value in fields.items():
            if name not in allowed or not isinstance(value, str):
                raise UsageError(f"{source}: the field {name!r} of the {section} is not allowed. {remedy}")
    cluster = new["clusters"][0]["cluster"]
    if not (cluster.get("server", "").startswith("https://") and cluster.get("certificate-authority-data")):
        raise UsageError(
            f"{source}: the cluster needs an HTTPS server and certificate-authority-data. {remedy}"
        )


def _read(source: Path) -> str:
    try:
        return sys.stdin.read() if str(source) == "-" else source.read_text(encoding="utf-8")
    except PermissionError as error:
        raise UsageError(f"only root can read {source}. Run: {repeat_with_sudo()}") from error
    except OSError as error:
        raise UsageError(
            f"cannot read the kubeconfig {source}: {error.strerror}. Run this command on a "
            "server, or start a cluster: sudo edgekube up"
        ) from error


def _merge(
    new: Mapping[str, Any], options: argparse.Namespace, *, source: Path, server: ServerPaths | None
) -> None:
    from edgekube.install.local import user_kubeconfig  # noqa: PLC0415 - needed only for merging

    context = user_kubeconfig.merge(
        new,
        options.into,
        source=source,
        backup=True,
        dry_run=options.dry_run,
        may_replace=bool(options.name or options.server or not options.source),
    )
    if server is not None and not options.dry_run:
        user_kubeconfig.record(server, context)
    outcome = "written to" if context.is_changed else "unchanged in"
    print(f'context "{context.name}" {outcome} {context.path}{" (dry run)" if options.dry_run else ""}')
    if not context.is_current:
        print(
            f'The current context is still "{context.previous_context}". '
            f"To use the new one, run: kubectl --context {context.name} get nodes"
        )
