"""`edgekube service`: what the systemd units run."""

import argparse
import contextlib
import os
import sys

from edgekube.cli.machine import service_flags
from edgekube.cli.machine.host import need_root
from edgekube.cli.parsing import UsageError
from edgekube.machine import installation
from edgekube.provision import settings
from edgekube.provision.settings import AGENT, SANDBOX, SERVER
from edgekube.provision.steps import ProvisionError


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.add_argument("name", choices=(SERVER, AGENT, SANDBOX, "stop-pods"))


def run(options: argparse.Namespace) -> int:
    """Become the service, with the flags of the settings file."""
    need_root("service")
    if options.name == "stop-pods":
        from edgekube.machine.uninstall import stop_pods  # noqa: PLC0415 - each service loads its own

        current = settings.Settings()
        # A shutdown cannot wait for somebody to mend the file.
        with contextlib.suppress(ProvisionError):
            current = settings.in_effect()
        stop_pods(current)
        return 0
    current = settings.in_effect()
    flags = service_flags.flag_table()
    if options.name not in current.services:
        raise UsageError(
            f"the role in {settings.CONFIG_FILE} has no {options.name}; run: sudo edgekube install"
        )
    try:
        settings.check_keys(current, flags)
    except ProvisionError as error:
        # A typing error must not keep a remote node from starting.
        print(f"warning: {settings.CONFIG_FILE}: {error}", file=sys.stderr, flush=True)
    words = settings.arguments(current, options.name, flags=flags, has_token=settings.TOKEN_FILE.exists())
    installation.note_start(options.name, words)
    if options.name == SANDBOX:
        from edgekube.cli.machine.cluster_flags import remembered_cluster  # noqa: PLC0415
        from edgekube.machine import sandbox_service  # noqa: PLC0415

        return sandbox_service.run(remembered_cluster(str(current.values.get("cluster", ""))))
    # A new process image: the agent does not carry a YAML parser for the rest of its life.
    return os.execv(sys.executable, [sys.executable, "-m", "edgekube.cli.main", options.name, *words])  # noqa: S606
