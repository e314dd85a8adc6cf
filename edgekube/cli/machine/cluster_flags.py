"""Define the flags with which `up`, `down` and `status` select a cluster on this machine."""

import argparse
from pathlib import Path

from edgekube.cli.machine.host import add_network
from edgekube.cli.parsing import UsageError, argument_type
from edgekube.config import cluster_name, saved_options
from edgekube.config.options import UpOptions
from edgekube.config.paths import ServerPaths
from edgekube.config.values import dns_label, ip_address_text, node_name, port_number
from edgekube.install import settings, systemd

BOARD_MODEL_FILE = Path("/proc/device-tree/model")
"""A file that exists on boards, but not on PCs and virtual machines."""


def add_cluster(parser: argparse.ArgumentParser) -> None:
    """Add the flags that distinguish one cluster on this machine from the others.

    The values of all these flags except `--data-dir` are saved with the cluster.
    """
    default = UpOptions()
    parser.add_argument(
        "--data-dir",
        type=Path,
        default=default.data_dir,
        metavar="DIR",
        help="the directory for the cluster's data",
    )
    parser.add_argument(
        "--run-dir",
        type=Path,
        metavar="DIR",
        help=f"the directory for runtime files (default: {default.run_dir})",
    )
    parser.add_argument(
        "--name",
        type=argument_type(dns_label),
        default="",
        help=(
            f"the cluster's name, which cannot be changed later (default: {default.name}, or a name "
            "derived from a custom --data-dir)"
        ),
    )
    parser.add_argument(
        "--port",
        type=argument_type(port_number),
        help=f"the API server's port on 127.0.0.1 (default: {default.port})",
    )
    parser.add_argument(
        "--node-name",
        type=argument_type(node_name),
        default="",
        metavar="NAME",
        help=f"the name of the node (default: {default.node_name})",
    )
    parser.add_argument(
        "--sandbox",
        action=argparse.BooleanOptionalAction,
        help=(
            "isolate the node, pods and Services in network namespaces (default: true, except on a "
            "single-board computer)"
        ),
    )
    parser.add_argument(
        "--offline",
        action=argparse.BooleanOptionalAction,
        help=(
            "with --sandbox: give the cluster no route to outside networks, so that nodes cannot pull "
            "images (default: false)"
        ),
    )
    parser.add_argument(
        "--publish-address",
        type=argument_type(ip_address_text),
        metavar="ADDRESS",
        help=(
            "with --sandbox: the address of this machine on which the cluster's node ports, load "
            "balancers and Ingresses are published (default: 127.0.0.1)"
        ),
    )
    add_network(parser)


def up_options(options: argparse.Namespace) -> UpOptions:
    """Return the options of the selected cluster, using saved values for omitted flags.

    Raises:
        UsageError: `--offline` or `--publish-address` is used for a cluster that does not run in its own
            network namespaces (`--sandbox`).
        EdgekubeError: The cluster's name or saved options are invalid.
    """
    data_dir = options.data_dir.absolute()
    saved = saved_options.load_options(data_dir)
    paths = ServerPaths(data_dir / "server")
    owner = cluster_name.stored_name(paths)
    name = options.name or owner or cluster_name.default_name(data_dir)
    cluster_name.check_name(name, paths)
    merged = {}
    for field in ("port", "node_name", "families", "network", "offline", "publish_address"):
        flag_value = getattr(options, field)
        merged[field] = getattr(saved, field) if flag_value in {None, ""} else flag_value
    sandbox = next(
        (each for each in (options.sandbox, saved.sandbox) if each is not None), not BOARD_MODEL_FILE.exists()
    )
    if not sandbox and (options.offline or options.publish_address):
        raise UsageError(
            "--offline and --publish-address apply only to a sandbox (a cluster in its own network "
            "namespaces). Add --sandbox."
        )
    run_dir = (options.run_dir or Path(saved.run_dir)).absolute()
    return UpOptions(
        data_dir=data_dir, run_dir=run_dir, name=name, sandbox=sandbox, settings=saved.settings, **merged
    )


def local_installation(data_dir: str | None) -> tuple[UpOptions, settings.Settings]:
    """Return the options of `edgekube up` in a data directory, and the settings of its systemd services.

    None selects the default data directory. The settings are empty if systemd does not run the cluster.
    """
    cluster = saved_cluster(data_dir=data_dir)
    is_default = systemd.is_booted() and cluster.data_dir == UpOptions().data_dir
    return cluster, settings.in_effect() if is_default else settings.Settings()


def saved_cluster(name: str = "", *, data_dir: str | None = None) -> UpOptions:
    """Return the options that `edgekube up` last saved in `data_dir`, or in the default directory."""
    parser = argparse.ArgumentParser()
    add_cluster(parser)
    flags = [f"--{key}={value}" for key, value in (("name", name), ("data-dir", data_dir)) if value]
    return up_options(parser.parse_args(flags))
