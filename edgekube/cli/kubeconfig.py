"""`edgekube kubeconfig`: print this machine's admin kubeconfig, or merge it into a person's own."""

import argparse
import contextlib
import os
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from edgekube.app.paths import ServerPaths
from edgekube.cli.hints import command_line
from edgekube.cli.output import as_yaml
from edgekube.cli.parsing import UsageError
from edgekube.cli.session import local_data_dir
from edgekube.client import kubeconfig


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.add_argument(
        "--data-dir",
        type=Path,
        default=local_data_dir(),
        metavar="DIR",
        help="of the cluster, as for `up`",
    )
    parser.add_argument(
        "--merge", action="store_true",
        help="add a context to $KUBECONFIG or ~/.kube/config; what is there stays",
    )  # fmt: skip
    parser.add_argument("--into", type=Path, metavar="FILE", help="merge into this file, and touch no other")
    parser.add_argument(
        "--from", dest="source", type=Path, metavar="FILE", help="what this command printed on a server; - for standard input"
    )  # fmt: skip
    parser.add_argument("--server", default="", metavar="URL", help="where this computer reaches the API")
    parser.add_argument("--name", default="", help="of the context; default: the cluster's")
    parser.add_argument("--dry-run", action="store_true", help="only say whether merging changes the file")


def run(options: argparse.Namespace) -> int:
    """Print or merge."""
    paths = ServerPaths(options.data_dir / "server")
    has_virtual_ip = os.path.exists(paths.remote_kubeconfig)  # noqa: PTH110 - Path.exists raises where we may not look
    source = options.source or (paths.remote_kubeconfig if has_virtual_ip else paths.kubeconfig)
    text = _read(source)
    merging = options.merge or options.into
    if not (merging or options.server or options.name):
        sys.stdout.write(text)
        return 0
    new = kubeconfig.parse(text, source)
    if any(len(new.get(section) or ()) != 1 for section in ("clusters", "users")):
        raise UsageError(f"{source}: expected one cluster and one user, as `edgekube kubeconfig` prints them")
    (cluster,) = new["clusters"]
    cluster["name"] = options.name or cluster["name"]
    cluster["cluster"]["server"] = options.server or cluster["cluster"]["server"]
    if merging:
        _merge(new, options, source=source)
    else:
        sys.stdout.write(as_yaml(kubeconfig.merge_into({}, new)[0]))
    return 0


def _read(source: Path) -> str:
    try:
        return sys.stdin.read() if str(source) == "-" else source.read_text(encoding="utf-8")
    except PermissionError as error:
        raise UsageError(
            f"{source}: only root may read it; run: sudo {command_line('kubeconfig')}"
        ) from error
    except OSError as error:
        raise UsageError(
            f"{source}: {error.strerror}; run this on a server, or start a cluster by: {command_line('up')}"
        ) from error


def _merge(new: Mapping[str, Any], options: argparse.Namespace, *, source: Path) -> None:
    from edgekube.lib.files import write_atomic  # noqa: PLC0415 - only here

    ours = source.stat() if source.exists() else None
    # The caller may read neither the cluster's folder nor, maybe, this program: as them, only their files are touched.
    with _as_caller() as home:
        path = options.into or kubeconfig.files("", os.environ, home)[0]
        if ours and path.exists() and os.path.samestat(path.stat(), ours):
            raise UsageError(f"KUBECONFIG is {source} itself: nothing to merge")
        theirs = path.read_text(encoding="utf-8") if path.exists() else ""
    existing = kubeconfig.parse(theirs, path) if theirs else {}
    merged, name = kubeconfig.merge_into(existing, new)
    data = as_yaml(merged).encode()
    if merged != existing and not options.dry_run:
        with _as_caller():
            path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            if theirs:
                write_atomic(path.with_name(f"{path.name}.bak"), theirs.encode(), mode=0o600)
            # Wherever a link leads.
            write_atomic(path.resolve(), data, mode=0o600)
    outcome = "unchanged in" if merged == existing else "written to"
    print(f'context "{name}" {outcome} {path}{" (dry run)" if options.dry_run else ""}')
    if merged["current-context"] != name:
        print(
            f'the current context stays "{merged["current-context"]}"; try: kubectl --context {name} get nodes'
        )


@contextlib.contextmanager
def _as_caller() -> Iterator[Path]:
    """Under sudo, be the user who called it while their files are touched; lend their home directory."""
    user = os.environ.get("SUDO_UID", "")
    if sys.platform == "win32" or not user or os.geteuid() != 0:
        yield kubeconfig.home_directory(os.environ)
        return
    import pwd  # noqa: PLC0415 - Unix only

    entry = pwd.getpwuid(int(user))
    groups = os.getgroups()
    os.setgroups([])
    os.setegid(entry.pw_gid)
    os.seteuid(entry.pw_uid)
    try:
        yield Path(entry.pw_dir)
    finally:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups(groups)
