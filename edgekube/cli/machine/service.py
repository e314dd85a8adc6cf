"""Implement `edgekube service`, the command that the systemd units run."""

import argparse
import contextlib
import os
import sys

from edgekube.cli.machine.host import need_root
from edgekube.cli.parsing import UsageError, describe
from edgekube.install import service_settings, settings
from edgekube.install.local import installation
from edgekube.install.settings import AGENT, SANDBOX, SERVER
from edgekube.install.steps import ProvisionError


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The systemd units run this command, so you rarely need it. It reads `/etc/edgekube/config.yaml`, and
        starts the server or the agent with those settings.
        """,
        examples="""
        # Run the installed agent in a terminal, to debug it
        sudo systemctl stop edgekube-agent
        sudo edgekube service agent
        """,
    )
    parser.add_argument(
        "name",
        choices=(SERVER, AGENT, SANDBOX, "stop-pods"),
        help="the service to run, or stop-pods to stop the pods on this machine",
    )


def run(options: argparse.Namespace) -> int:
    """Replace this process with an edgekube service, such as the server or the agent.

    The service gets its flags from the settings file.
    """
    need_root("service")
    if options.name == "stop-pods":
        from edgekube.install.local.uninstall import stop_pods  # noqa: PLC0415 - imported on use

        current = settings.Settings()
        # Pods must be stopped at shutdown even if the settings file is damaged.
        with contextlib.suppress(ProvisionError):
            current = settings.in_effect()
        stop_pods(current)
        return 0
    current = settings.in_effect()
    if options.name not in current.services:
        raise UsageError(
            f"cannot start the {options.name} service, because the role in {settings.CONFIG_FILE} does not "
            "include it. To update the systemd services to match the role, run: sudo edgekube install"
        )
    try:
        service_settings.check_keys(current)
    except ProvisionError as error:
        # A typo in the settings must not prevent a remote node from starting.
        print(f"warning: {settings.CONFIG_FILE}: {error}", file=sys.stderr, flush=True)
    arguments = service_settings.arguments(current, options.name, has_token=settings.TOKEN_FILE.exists())
    installation.record_start(options.name, arguments)
    if options.name == SANDBOX:
        from edgekube.cli.machine.cluster_flags import saved_cluster  # noqa: PLC0415
        from edgekube.install.local import sandbox_service  # noqa: PLC0415

        return sandbox_service.run(saved_cluster(str(current.values.get("cluster", ""))))
    # Replace the process, so that the long-running agent does not keep the YAML parser in memory.
    return os.execv(sys.executable, [sys.executable, "-m", "edgekube.cli.main", options.name, *arguments])  # noqa: S606
