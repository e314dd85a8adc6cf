"""Models `carrier.sh`. It calls the real `take_step`, whose files and programs a `Machine` replaces."""

import asyncio
import io
import logging
from contextlib import redirect_stdout
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import msgspec

from edgekube.api.edge.host_changes import PACKAGE, UPDATES, Request
from edgekube.cli.machine import host_change
from edgekube.cli.machine.trial import IN_PROGRESS
from edgekube.install.host_changes.plan import REBOOT_MARGIN_SECONDS, Host, Journal, Reboot, Replaced, Undo
from edgekube.lib.clock import local_time

log = logging.getLogger(__name__)


def values_of(change):
    """Return the entries that a change adds to `Machine.installed`."""
    return dict.fromkeys([PACKAGE] if change.kind == PACKAGE else change.settings, change.id)


class Carrier:
    """The programs in the carrier's containers on one machine, and their journal."""

    def __init__(self, machine):
        self._machine = machine
        self._journal = Journal()
        self._ready_pods = set()

    async def run(self, process, _arguments, _channel):
        pod = process.context.env["POD_UID"]
        process.traps["SIGTERM"] = "exit 0"
        code = 1
        try:
            code, reason = await self._follow(
                msgspec.json.decode(process.context.env["REQUEST"], type=Request), pod
            )
            file, _ = process.context.mounts["/dev/termination-log"]
            file.write_text(reason)
        except Exception:
            log.exception("The carrier has crashed")
        finally:
            self._ready_pods.discard(pod)
        return code

    async def probe(self, process, _arguments, _channel):
        return int(process.context.env["POD_UID"] not in self._ready_pods)

    async def _follow(self, request, pod):
        """Keep the machine in the requested state, and return the exit code and the reason if that fails."""
        while True:
            await asyncio.sleep(1)
            seen = self._machine.state
            code, output = (IN_PROGRESS, "") if self._machine.is_changing else self._take_step(request, pod)
            if code == IN_PROGRESS:
                await asyncio.sleep(3)
            elif code:
                return code, output
            else:
                self._ready_pods.add(pod)
                while self._machine.state == seen:
                    await asyncio.sleep(10)

    def _take_step(self, request, pod):
        replacements = patch.multiple(
            host_change,
            upgrade_status=SimpleNamespace(is_in_progress=lambda: False, load=lambda: self._machine.status),
            _load=lambda: self._journal,
            _replaced_by=lambda _change: Replaced(),
            _observe_host=self._observe_host,
            _save=self._save,
            _arguments=self._arguments,
            _start=self._start,
        )
        with replacements, redirect_stdout(io.StringIO()) as output:
            return host_change.take_step(request, pod=pod, container=Path()), output.getvalue()

    def _observe_host(self):
        machine = self._machine
        times = tuple(local_time(machine.clock() + each) for each in (0, REBOOT_MARGIN_SECONDS))
        return Host(boot_id=str(machine.booted_at), needs_reboot=machine.needs_reboot, times=times)

    def _save(self, journal):
        self._journal = journal

    def _arguments(self, step, _container, **_options):
        if isinstance(step, Reboot):
            return [step] if step.is_needed else []
        if isinstance(step, Undo) or step.change.kind == UPDATES:
            return [step]
        installed = self._machine.installed
        if step.change.kind == PACKAGE:
            # The IDs have the order of the versions.
            return [step] if installed.get(PACKAGE, "") < step.change.id else []
        return [] if values_of(step.change).items() <= installed.items() else [step]

    def _start(self, arguments, run_id):
        (step,) = arguments
        if isinstance(step, Undo):
            self._machine.start_undo(step.change_id, run_id=run_id)
        elif isinstance(step, Reboot):
            self._machine.start_reboot(step.change.id, run_id=run_id)
        else:
            self._machine.start_change(step.change, values_of(step.change), run_id=run_id)
