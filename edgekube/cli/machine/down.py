"""Implement `edgekube down`, which stops the cluster on this machine."""

import argparse
import shlex

from edgekube.cli.hints import sudo_command_line
from edgekube.cli.machine.cluster_flags import add_cluster, up_options
from edgekube.cli.machine.host import need_root
from edgekube.cli.parsing import UsageError, describe
from edgekube.config import saved_options
from edgekube.config.options import UpOptions
from edgekube.install import settings
from edgekube.install.local import installation, up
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
    need_root("down")
    cluster = up_options(options)
    data_dir = cluster.data_dir
    port = saved_options.load_options(data_dir).port
    if options.port not in {None, port} and data_dir.exists():
        raise UsageError(
            f"the cluster in {data_dir} has port {port}, not {options.port}. To select a "
            "different cluster, use --data-dir"
        )
    is_default = data_dir == UpOptions().data_dir
    if is_default and installation.is_installed():
        installed = settings.in_effect()
        data_dir = installed.data_dir
        for step in plan_uninstall(installed, keep_data=True):
            print(step.summary, flush=True)
            step.apply()
    else:
        up.down(cluster, print)
    if is_default and data_dir.exists():
        print(
            f"The cluster's data is kept in {data_dir}. To delete it, run: {sudo_command_line('uninstall')}"
        )
    elif data_dir.exists():
        print(f"The cluster's data is kept. To delete it, run: sudo rm -r {shlex.quote(str(data_dir))}")
