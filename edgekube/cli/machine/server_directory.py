"""Find the data directory of the server on this machine."""

import argparse
import os
from pathlib import Path

from edgekube.cli.parsing import UsageError
from edgekube.cli.session import kubeconfig_files, local_kubeconfig
from edgekube.config.paths import LABS, RUN, ServerPaths


def add_server_directory(parser: argparse.ArgumentParser) -> None:
    """Add the option `--data-dir`, whose value `server_directory` takes."""
    parser.add_argument(
        "--data-dir",
        type=Path,
        metavar="DIR",
        help=(
            "the cluster's data directory (default: that of the current kubeconfig, or of the only "
            "cluster on this machine)"
        ),
    )


def server_directory(data_dir: Path | None, explicit: str) -> Path:
    """Return the data directory of the server that a command should modify.

    Without `data_dir`, this is the directory that contains the current kubeconfig. The default directory is
    used only if no kubeconfig was specified and there is no other cluster on this machine. This prevents
    restoring one cluster's snapshot into another.

    Args:
        data_dir: The value of `--data-dir`. It can be the server's directory or its parent, as for `edgekube
            up`.
        explicit: The value of `--kubeconfig`, or "".

    Raises:
        UsageError: It is unclear which cluster is meant.
    """
    local = local_kubeconfig()
    if data_dir is not None:
        # On a new machine, the data directory has no subdirectories yet, so only its path identifies it.
        is_parent = data_dir.resolve() == local.parent.parent.resolve() or any(
            (data_dir / name).is_dir() for name in ("server", "agent")
        )
        return data_dir / "server" if is_parent else data_dir
    (file, *_) = kubeconfig_files(explicit, os.environ)
    if file.name == local.name and file.parent.name == local.parent.name:
        return file.parent
    problem = f"cannot determine the cluster's data directory from your kubeconfig {file}"
    if not explicit and not os.environ.get("KUBECONFIG") and os.path.exists(local):  # noqa: PTH110 - Path.exists raises PermissionError
        others = _other_clusters()
        if not others:
            return local.parent
        problem = f"there are other clusters on this machine, too: {', '.join(others)}"
    raise UsageError(f"{problem}. Use --data-dir DIR, for example --data-dir {local.parent.parent}")


def _other_clusters() -> list[str]:
    """Return the names of this machine's clusters, except the one in the default data directory.

    The result includes every test cluster that `edgekube lab` created. It also includes every running cluster
    that does not use the default data directory.
    """
    from edgekube.config.cluster_name import DEFAULT_NAME, stored_name  # noqa: PLC0415 - only needed here

    default_cluster = stored_name(ServerPaths(local_kubeconfig().parent)) or DEFAULT_NAME
    running = [file.stem for file in RUN.glob("*.json") if file.stem != default_cluster]
    return sorted([*(f"the test cluster {lab.name}" for lab in LABS.glob("*") if lab.is_dir()), *running])
