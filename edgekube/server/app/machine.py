"""Report the problems of a server's machine, which may have no agent."""

from collections.abc import Iterator

from edgekube.apiserver.store.sqlite.database_file import path_of
from edgekube.config.options import ServerOptions
from edgekube.host.service.full_disks import find_full_disks
from edgekube.host.service.health_socket import FOLDER, HealthFiles
from edgekube.host.service.upgrade_status import find_rollbacks
from edgekube.lib.health_checks import keep_reporting_from_thread
from edgekube.lib.problems import Problem, Problems


async def check_machine(options: ServerOptions, problems: Problems) -> None:
    """Report full disks and rollbacks until canceled. An agent on this machine reports rollbacks itself."""
    store = path_of(options.store) if options.store.startswith("sqlite:") else None

    def find() -> Iterator[Problem]:
        others = (store, options.audit_log_path, FOLDER)
        yield from find_full_disks(options.data_dir, others, skip_data=problems.has("StoreNotWritable"))
        if not HealthFiles("agent", options.data_dir.parent / "agent").socket_file.exists():
            yield from find_rollbacks()

    await keep_reporting_from_thread(find, problems)
