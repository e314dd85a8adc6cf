"""Implement `edgekube up`, which starts a complete cluster on this machine."""

import argparse
import contextlib
import os
import shlex
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from edgekube.cli.hints import pasteable, ssh_tunnel_advice, sudo_command_line
from edgekube.cli.machine import up_services
from edgekube.cli.machine.cluster_flags import add_cluster, up_options
from edgekube.cli.machine.host import add_setting, need_root
from edgekube.cli.machine.up_fixes import offer_fixes
from edgekube.cli.parsing import add_duration, describe
from edgekube.cli.progress import Progress
from edgekube.client.errors import KubeconfigError
from edgekube.config.options import UpOptions
from edgekube.config.paths import ServerPaths
from edgekube.config.settings import server
from edgekube.install.local import installation, up, user_kubeconfig
from edgekube.install.local.preflight import check
from edgekube.lab import demo


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The cluster has one server and one node. It becomes kubectl's current context and, with systemd,
        starts again at boot. Neither applies to a cluster with a custom `--data-dir`.

        The cluster's options are saved, so you can omit them when you start it again. To change a setting
        later, use `edgekube config set`. To set up a cluster of several boards, use `edgekube install`.
        """,
        examples="""
        # Start a cluster with a demo application
        sudo edgekube up --demo

        # Make its applications reachable from the LAN
        sudo edgekube up --publish-address 192.168.1.2

        # Start a second cluster without Internet access
        sudo edgekube up --data-dir /srv/test --port 7443 --offline
        """,
    )
    add_cluster(parser)
    add_setting(parser, server.TABLE.by_key()["disable"], default_text="none", default=[])
    parser.add_argument("--demo", action="store_true", help="deploy a small web server and print its URL")
    add_duration(
        parser,
        "--timeout",
        default=UpOptions().timeout_seconds,
        text="how long to wait until the node is Ready",
    )


def run(options: argparse.Namespace) -> None:
    """Start the cluster, point the user's kubectl at it, and print what to do next."""
    need_root("up")
    given = {"disable": options.disable} if options.disable else {}
    cluster = up_options(options)
    cluster = replace(cluster, timeout_seconds=options.timeout, settings={**cluster.settings, **given})
    up.check_settings(cluster, ())
    reboot_advice = offer_fixes(check(print), installation.ROOT)
    is_default = cluster.data_dir == UpOptions().data_dir
    data_dir_flags = () if is_default else ("--data-dir", str(cluster.data_dir))
    with report_interruption(sudo_command_line("down", *data_dir_flags)):
        if up_services.is_managed(cluster):
            cluster = up_services.start(cluster)
        else:
            with Progress("Starting the cluster") as progress:
                up.up(cluster, progress.print)
        is_current = connect_kubectl(cluster.data_dir, automatically=is_default)
        endpoint = demo.run(cluster, print) if options.demo else None
    if is_current:
        print("\nThe cluster is ready. Try these commands:")
        print("  kubectl get pods")
        print(pasteable("  edgekube status"))
        print(pasteable("  edgekube dashboard"))
        print(f"To remove the cluster and its data, run: {sudo_command_line('uninstall')}")
    else:
        print(f"\nThe cluster is ready. To stop it, run: {sudo_command_line('down', *data_dir_flags)}")
    if cluster.sandbox and cluster.offline:
        command = pasteable("edgekube image push IMAGE")
        print(
            f"The cluster has no internet access and cannot pull images. To upload an image, run: {command}"
        )
    if endpoint is not None and (cluster.publish_address or not cluster.sandbox):
        print_demo_url(endpoint)
    if reboot_advice:
        print(f"\n{reboot_advice}")


@contextlib.contextmanager
def report_interruption(stop_command: str) -> Iterator[None]:
    """If the user presses Ctrl-C, print that the cluster may still run and how to stop it."""
    try:
        yield
    except KeyboardInterrupt:
        print(
            f"\nInterrupted. The cluster may still be running. To stop it, run: {stop_command}",
            file=sys.stderr,
        )
        raise


def connect_kubectl(data_dir: Path, *, automatically: bool) -> bool:
    """Make a cluster the user's current kubectl context, or print the command to add it.

    Args:
        data_dir: The cluster's data directory.
        automatically: Change the user's kubeconfig. If False, only print the command.

    Returns:
        True if the cluster is now the current context.
    """
    merge = ("user", "kubeconfig", "--merge", "--data-dir", str(data_dir))
    if not automatically:
        print(f"To add this cluster to your kubeconfig, run: {sudo_command_line(*merge)}")
        return False
    try:
        context = user_kubeconfig.use_cluster(ServerPaths(data_dir / "server"))
    except (OSError, UnicodeError, KubeconfigError) as error:
        print(
            f"warning: your kubeconfig could not be changed: {error}\n"
            "To use this cluster, write its kubeconfig to a new file:\n"
            f"  {sudo_command_line(*merge)} --into ~/edgekube.yaml\n"
            "  export KUBECONFIG=~/edgekube.yaml",
            file=sys.stderr,
        )
        return False
    print(f'kubectl now uses the context "{context.name}" in {context.path}.')
    if context.previous_context not in {"", context.name}:
        print(f"To switch back, run: kubectl config use-context {shlex.quote(context.previous_context)}")
    if context.uid is not None and "KUBECONFIG" not in os.environ:
        print(
            "sudo did not pass a KUBECONFIG variable to this command. If you use that variable, run this "
            "command again with `sudo --preserve-env=KUBECONFIG`."
        )
    return True


def print_demo_url(endpoint: demo.DemoEndpoint) -> None:
    """Print the URL of the demo application, with SSH tunnel instructions if they are needed."""
    if advice := ssh_tunnel_advice(endpoint.address, endpoint.port):
        print(f"\n{advice}")
    print(f"\nThe demo is running at {endpoint.url}")
