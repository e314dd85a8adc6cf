"""Report the problems of a server's machine, which may have no agent."""

import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from edgekube.apiserver.store.sqlite.database_file import path_of
from edgekube.config.options import ServerOptions
from edgekube.host.board import preflight
from edgekube.host.board.checks import system
from edgekube.host.board.checks.inputs import CheckInputs
from edgekube.host.board.linux import LinuxBoard
from edgekube.host.service.full_disks import find_full_disks
from edgekube.host.service.health_socket import FOLDER, HealthFiles
from edgekube.host.service.upgrade_status import find_rollbacks
from edgekube.lib import pki
from edgekube.lib.health_checks import keep_reporting_from_thread
from edgekube.lib.problems import Problem, Problems, merged

STARTUP_SECONDS = 60.0
"""The time in which an agent on this machine starts, and in which the server renews its certificates."""


def find_host_problems(inputs: CheckInputs, data_dir: Path, *, has_agent: bool) -> list[Problem]:
    """Check the server's certificates, and also its host unless an agent does that. This call blocks."""
    periods = pki.validity_periods(data_dir.glob("tls/*.crt"))
    inputs = replace(inputs, agent=False, data_dir=str(data_dir.resolve()), certificates=periods)
    checks = () if has_agent or inputs.is_container else preflight.BY_SERVER
    return preflight.run(inputs, (system.certificates, *checks))


async def check_machine(options: ServerOptions, problems: Problems) -> None:
    """Report the problems of the machine until canceled, except those that an agent on it reports."""
    store = path_of(options.store) if options.store.startswith("sqlite:") else None
    began = time.monotonic()

    def find() -> Iterator[Problem]:
        others = (store, options.audit_log_path, FOLDER)
        yield from find_full_disks(options.data_dir, others, skip_data=problems.has("StoreNotWritable"))
        has_agent = HealthFiles("agent", options.data_dir.parent / "agent").socket_file.exists()
        if not has_agent:
            yield from find_rollbacks()
        if time.monotonic() - began > STARTUP_SECONDS:
            yield from merged(
                find_host_problems(LinuxBoard().check_inputs(), options.data_dir, has_agent=has_agent)
            )

    await keep_reporting_from_thread(find, problems)
