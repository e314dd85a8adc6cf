"""Runs HAProxy as a child process and writes its configuration files."""

import asyncio
import contextlib
import csv
import logging
import os
import re
import shutil
import signal
from dataclasses import replace
from pathlib import Path

from edgekube.lib.debian_packages import install_command
from edgekube.lib.filesystem.files import opened_folder, private_folder
from edgekube.lib.process.children import Child, Program, running
from edgekube.lib.process.helper_users import INGRESS_USER, helper_environment, port_capabilities
from edgekube.lib.process.liveness import children_of, probe_connection
from edgekube.lib.process.programs import run_program
from edgekube.lib.process.restarts import ProgramSupervisor
from edgekube.lib.tasks import time_limit
from edgekube.server.ingress.backend_health import Counters, Server
from edgekube.server.ingress.controller import IngressFailed
from edgekube.server.ingress.haproxy import (
    ADMIN_SOCKET,
    FILES,
    ProxyOptions,
    certificate_list,
    render,
    server_commands,
    servers_of,
)
from edgekube.server.ingress.plan import RoutingTable

log = logging.getLogger(__name__)

PROGRAM = "haproxy"
CONFIG = "haproxy.cfg"
NOT_INSTALLED = f"haproxy is not installed. Run: {install_command('haproxy')}"
RELOAD_TIMEOUT_SECONDS = 30.0
MAX_RESPONSE_BYTES = 64 << 10
"""The limit for a response from the admin socket, so that a compromised HAProxy cannot exhaust memory."""
MAX_STATISTICS_BYTES = 8 << 20
MAX_WORKERS = 8
"""The maximum number of workers to keep during a reload.

An old worker runs until its last connection closes and uses megabytes of memory, so the oldest are
terminated.
"""
_ROUTINE_OUTPUT = re.compile(
    r"^\[NOTICE\]|Proxy \S+ stopped|Former worker .* exited with code 0 "
    r"|is going DOWN for maintenance|leaving forced maintenance|has no server available"
    r"|Exiting Master process|exited with code 143 |All workers exited"
)
"""The lines in which HAProxy only confirms a reload, a change of servers or a stop that edgekube requested.

HAProxy marks most of them as warnings or alerts, and writes two for each backend at every reload.
"""


class HaProxy:
    """Runs HAProxy in master-worker mode and applies routing tables to it.

    Backend servers are changed through the admin socket. All other changes use a reload, which does not drop
    connections.
    """

    def __init__(self, options: ProxyOptions) -> None:
        self._options = options
        self._configured = asyncio.Event()
        self._served: RoutingTable | None = None
        """The table that the newest worker serves, or None if it is unknown."""
        self._draining: set[str] = set()
        """The disabled servers, which are deleted when they have no more connections."""
        # Another program may keep the ports indefinitely, and each attempt writes to the log.
        self._supervisor = ProgramSupervisor(PROGRAM, max_delay_seconds=60.0)
        self._process: Child | None = None
        self._checked: RoutingTable | None = None
        """The last table that HAProxy accepted."""

    async def run(self) -> None:
        """Start HAProxy once it has a configuration, and restart it when it exits, until canceled."""
        await self._configured.wait()
        await self._supervisor.run(self._run_once)

    async def _run_once(self) -> None:
        with opened_folder(self._options.directory) as files:
            program = Program(
                (PROGRAM, "-W", "-f", str(FILES / CONFIG)),
                user=INGRESS_USER,
                capabilities=port_capabilities(*self._options.ports),
                cwd=Path("/"),
                stdin=files,
                output=_log_output,
                find_error=_alerts,
            )
            async with running(program) as child:
                self._process = child
                self._supervisor.mark_ready()
                path = self._options.directory / ADMIN_SOCKET
                await child.raise_on_exit(lambda: probe_connection(asyncio.open_unix_connection(path)))

    async def check(self, table: RoutingTable) -> str:
        """Validate a routing table with `haproxy -c`. Return the errors, or "" if there are none.

        The configuration in use is not affected.
        """
        if shutil.which(PROGRAM) is None:
            raise IngressFailed(NOT_INSTALLED)
        self._checked = None
        trial = replace(self._options, directory=self._options.directory / "trial")
        await asyncio.to_thread(_write, table, trial)
        command = INGRESS_USER.command(PROGRAM, "-c", "-f", str(FILES / CONFIG))
        with opened_folder(trial.directory) as files:
            exit_code, out, err = await run_program(*command, stdin=files, cwd="/", env=helper_environment())
        if exit_code:
            return (err or out).decode(errors="replace").strip() or "no reason given"
        self._checked = replace(table, problems=())
        return ""

    async def serve(self, table: RoutingTable) -> None:
        """Write the configuration for a routing table and make HAProxy use it.

        Raises:
            IngressFailed: HAProxy rejected the configuration, and keeps serving the previous configuration.
        """
        if replace(table, problems=()) != self._checked and (error := await self.check(table)):
            raise IngressFailed(error)
        before = self._served
        self._served = None
        self._options = replace(self._options, generation=self._options.generation + 1)
        await asyncio.to_thread(_write, table, self._options)
        if before is None or not await self._change_servers(before, table):
            await self._reload()
        self._served = table
        self._supervisor.mark_working()

    async def counters(self) -> dict[Server, Counters]:
        """Return the counters of the backend servers (management.txt, 9.1), or none if HAProxy is down."""
        response = await self._admin_command("show stat -1 4 -1", limit=MAX_STATISTICS_BYTES)
        return {
            Server(row["# pxname"], row["addr"]): _counters(row)
            for row in csv.DictReader(response.splitlines())
        }

    async def _change_servers(self, old: RoutingTable, new: RoutingTable) -> bool:
        """Change HAProxy's backend servers through its admin socket.

        Returns:
            True on success, or False if HAProxy must be reloaded instead.
        """
        commands = server_commands(old, new, draining=self._draining)
        if commands is None:
            return False
        for command in commands:
            if (response := await self._admin_command(command)) not in {"", "New server registered."}:
                log.warning("haproxy: %s: %s", command, response)
                return False
        removed = self._draining.union(servers_of(old)).difference(servers_of(new))
        self._draining = {
            name for name in removed if await self._admin_command(f"del server {name}") != "Server deleted."
        }
        return True

    async def _reload(self) -> None:
        """Reload HAProxy and wait until a worker has the new configuration.

        Until then, HAProxy's master process could miss another reload signal.
        """
        if self._process is not None and self._process.exit_code is None:
            _terminate_oldest_workers(self._process.pid)
            self._process.send_signal(signal.SIGUSR2)
        self._configured.set()
        self._draining.clear()
        with contextlib.suppress(TimeoutError):
            async with time_limit(RELOAD_TIMEOUT_SECONDS):
                while self._process is None or self._process.exit_code is None:
                    if (
                        f"description: {self._options.generation}"
                        in (await self._admin_command("show info")).splitlines()
                    ):
                        return
                    await asyncio.sleep(0.1)
        addresses = f"{self._options.http} or {self._options.https}"
        raise IngressFailed(
            "HAProxy did not load its configuration. Another program may be listening on "
            f"{addresses} (check with ss -ltnp)"
        )

    async def _admin_command(self, command: str, *, limit: int = MAX_RESPONSE_BYTES) -> str:
        """Run an admin socket command (management.txt, 9.3), and return the response or the error."""
        try:
            async with time_limit(RELOAD_TIMEOUT_SECONDS):
                reader, writer = await asyncio.open_unix_connection(
                    str(self._options.directory / ADMIN_SOCKET)
                )
                with contextlib.closing(writer):
                    writer.write(f"{command}\n".encode())
                    await reader.readexactly(limit + 1)
                    return "the response from HAProxy's admin socket is too large"
        except asyncio.IncompleteReadError as end:  # HAProxy closes the connection after its response.
            return end.partial.decode(errors="replace").strip()
        except OSError as error:
            return f"no response from HAProxy's admin socket: {error}"


def _counters(row: dict[str, str]) -> Counters:
    def total(*names: str) -> int:
        return sum(int(row[name] or 0) for name in names)

    succeeded = total("hrsp_1xx", "hrsp_2xx", "hrsp_3xx")
    # A client can give up before the proxy does. A TLS server can reject all requests with the status 400.
    failed = total("econ", "eresp", "wretr", "cli_abrt") + (0 if succeeded else total("hrsp_4xx"))
    return Counters(succeeded, failed)


def _log_output(output: str) -> None:
    for line in filter(None, output.splitlines()):
        log.log(logging.DEBUG if _ROUTINE_OUTPUT.search(line) else logging.INFO, "haproxy: %s", line)


def _alerts(output: str) -> str:
    """Return HAProxy's last alerts. The very last one often reports only that it exits."""
    alerts = [line.partition(" : ")[2] for line in output.splitlines() if line.startswith("[ALERT]")]
    return " ".join(alerts[-2:])


def _terminate_oldest_workers(master: int) -> None:
    with contextlib.suppress(OSError):
        for pid in children_of(master)[:-MAX_WORKERS]:
            os.kill(pid, signal.SIGTERM)


def _write(table: RoutingTable, options: ProxyOptions) -> None:
    """Write the certificate files, the crt-list and haproxy.cfg."""
    folder = options.directory / "certificates"
    INGRESS_USER.share(folder, {f"{name}.pem": pem for name, (pem, _hosts) in table.certificates.items()})
    for path in folder.glob("*.pem"):
        if path.stem not in table.certificates:
            path.unlink()
    sockets = options.directory / ADMIN_SOCKET.parent
    private_folder(sockets)
    INGRESS_USER.give(sockets)
    files = {"certificates.list": certificate_list(table), CONFIG: render(table, options)}
    INGRESS_USER.share(options.directory, {name: text.encode() for name, text in files.items()})
