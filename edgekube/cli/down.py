"""`edgekube down`: stop the cluster on this machine."""

import argparse
import shlex

from edgekube.cli.cluster_flags import add_cluster, existing_cluster
from edgekube.cli.machine import need_root


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments of `down`: those of `up`, so that one word of a command line changes."""
    add_cluster(parser)


def run(options: argparse.Namespace) -> int:
    """Stop the cluster."""
    from edgekube.app import up  # noqa: PLC0415

    need_root("down")
    wanted = existing_cluster(options)
    up.down(wanted, print)
    if wanted.data_dir.exists():
        print(f"its data stays in {wanted.data_dir}; to delete it: rm -r {shlex.quote(str(wanted.data_dir))}")
    return 0
