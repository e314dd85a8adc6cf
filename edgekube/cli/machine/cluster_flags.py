"""The flags of `up`, `down` and `status` that say which cluster on this machine is meant."""

import argparse
from pathlib import Path

from edgekube.cli.machine.host import add_network
from edgekube.cli.parsing import UsageError, dns_label, ip_address_text, node_name, port_number
from edgekube.config.options import UpOptions
from edgekube.config.paths import ServerPaths

BOARD = Path("/proc/device-tree/model")
"""There on boards, not on PCs and virtual machines."""


def add_cluster(parser: argparse.ArgumentParser) -> None:
    """Declare what tells one cluster on this machine from others; a cluster remembers all but its directory."""
    default = UpOptions()
    parser.add_argument(
        "--data-dir", type=Path, default=default.data_dir, metavar="DIR", help="the cluster's files"
    )
    parser.add_argument(
        "--run-dir", type=Path, metavar="DIR", help=f"volatile files; default: {default.run_dir}"
    )
    parser.add_argument(
        "--name",
        type=dns_label,
        default="",
        help=f"of the cluster, for good; default: {default.name}, elsewhere after --data-dir",
    )
    parser.add_argument("--port", type=port_number, help=f"of the API on 127.0.0.1; default: {default.port}")
    parser.add_argument(
        "--node-name", type=node_name, default="", metavar="NAME", help=f"default: {default.node_name}"
    )
    parser.add_argument(
        "--sandbox",
        action=argparse.BooleanOptionalAction,
        help="keep node, pods and Services in network namespaces; the default where this is not a board",
    )
    parser.add_argument(
        "--offline",
        action=argparse.BooleanOptionalAction,
        help="give the sandbox no route to the outside, so that nodes cannot pull images",
    )
    parser.add_argument(
        "--publish-address",
        type=ip_address_text,
        metavar="ADDRESS",
        help="the address of this machine on which the sandbox's node ports, load balancers and "
        "Ingresses are published (default: 127.0.0.1)",
    )
    add_network(parser, remembered=True)


def up_options(options: argparse.Namespace) -> UpOptions:
    """Return which cluster is meant, with all that it remembers; raises UsageError, EdgekubeError."""
    from edgekube.config import cluster_name, saved_options  # noqa: PLC0415 - each verb loads its own

    data_dir = options.data_dir.absolute()
    saved = saved_options.load_options(data_dir)
    paths = ServerPaths(data_dir / "server")
    owner = cluster_name.stored_name(paths)
    name = options.name or owner or cluster_name.default_name(data_dir)
    cluster_name.check_name(name, paths)
    remembered = {}
    for field in ("port", "node_name", "families", "network", "offline", "publish_address"):
        given = getattr(options, field)
        remembered[field] = getattr(saved, field) if given in {None, ""} else given
    sandbox = next(
        (each for each in (options.sandbox, saved.sandbox) if each is not None), not BOARD.exists()
    )
    if not sandbox and (options.offline or options.publish_address):
        raise UsageError("--offline and --publish-address apply only to a sandbox. Add --sandbox.")
    run_dir = (options.run_dir or Path(saved.run_dir)).absolute()
    return UpOptions(data_dir=data_dir, run_dir=run_dir, name=name, sandbox=sandbox, **remembered)


def existing_cluster(options: argparse.Namespace) -> UpOptions:
    """Return which cluster is meant; raises UsageError if a port is named that is another cluster's."""
    from edgekube.config import saved_options  # noqa: PLC0415

    wanted = up_options(options)
    port = saved_options.load_options(wanted.data_dir).port
    if options.port not in {None, port} and wanted.data_dir.exists():
        raise UsageError(
            f"the cluster in {wanted.data_dir} has port {port}, not {options.port}; name the other one by its --data-dir"
        )
    return wanted


def remembered_cluster(name: str) -> UpOptions:
    """Return the cluster in the default directory, as its last `up` left it."""
    parser = argparse.ArgumentParser()
    add_cluster(parser)
    return up_options(parser.parse_args([f"--name={name}"]))
