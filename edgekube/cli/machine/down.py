"""Implement `edgekube down`, which stops the cluster on this machine."""

import argparse
import shlex
from pathlib import Path

from edgekube.cli.hints import sudo_command_line
from edgekube.cli.machine.cluster_flags import add_cluster, existing_cluster
from edgekube.cli.machine.host import need_root
from edgekube.cli.parsing import describe
from edgekube.config.options import UpOptions
from edgekube.install import settings
from edgekube.install.local import installation
from edgekube.install.local.uninstall import plan_uninstall


def add(parser: argparse.ArgumentParser) -> None:
    """Add the flags that select a cluster, which `edgekube down` shares with `edgekube up`.

    Users can therefore stop a cluster by changing only the command name.
    """
    describe(
        parser,
        """
        The command stops the pods and the services, and `edgekube up` starts them again. It accepts the
        options that `edgekube up` saves, so you can stop a cluster by changing only the command's name. To
        delete the data, use `edgekube uninstall`.
        """,
        examples="""
        # Stop the cluster
        sudo edgekube down

        # Stop a cluster in another data directory
        sudo edgekube down --data-dir /srv/test
        """,
    )
    add_cluster(parser)


def run(options: argparse.Namespace) -> None:
    """Stop the cluster that `edgekube up` started on this machine."""
    from edgekube.install.local import up  # noqa: PLC0415

    need_root("down")
    cluster = existing_cluster(options)
    if installation.is_installed() and cluster.data_dir == UpOptions().data_dir:
        installed = settings.in_effect()
        for step in plan_uninstall(installed, keep_data=True):
            print(step.summary, flush=True)
            step.apply()
        print(_uninstall_advice(installed.data_dir))
        return
    up.down(cluster, print)
    if cluster.data_dir == UpOptions().data_dir and cluster.data_dir.exists():
        print(_uninstall_advice(cluster.data_dir))
    elif cluster.data_dir.exists():
        print(
            f"The cluster's data is kept. To delete it, run: sudo rm -r {shlex.quote(str(cluster.data_dir))}"
        )


def _uninstall_advice(data_dir: Path) -> str:
    return f"The cluster's data is kept in {data_dir}. To delete it, run: {sudo_command_line('uninstall')}"
