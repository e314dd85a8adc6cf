"""Repair the files that a node received when it joined, and report those that are lost.

Each file is stored twice, so the agent normally restores a damaged one without the server. If both copies are
damaged, the node requests the file from its server again. It verifies that server with the CA hash, which
both the CA certificate and the membership file provide. A lost key cannot be requested. The node then applies
with a new key, which an administrator must approve. Pods run in all of these cases.
"""

import asyncio
import shlex
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from pathlib import Path

from edgekube.config.joining.authority_history import history_file
from edgekube.config.paths import AgentPaths
from edgekube.lib.backoff import Backoff
from edgekube.lib.filesystem.checked import DamagedFile, repair_checked_mirror
from edgekube.lib.problems import Problem, Problems
from edgekube.lib.supervisor import Component, supervise

CHECK_SECONDS = 60.0
"""The interval between checks of the files while none is lost."""
LOST_CHECK_SECONDS = 3.0
"""The interval between checks while a file is lost, and the first delay between requests to the server."""
MAX_REQUEST_SECONDS = 300.0
LOST = "CredentialsLost"
UNWRITABLE = "CredentialsNotRestored"


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairResult:
    """The outcome of one check of a node's credentials."""

    restored: tuple[Path, ...]
    lost: tuple[Path, ...]
    """The files of which no intact copy exists."""
    errors: tuple[tuple[Path, str], ...]
    """The files whose damaged copy cannot be replaced, each with the error message."""


def repair_credentials(paths: AgentPaths) -> RepairResult:
    """Restore each damaged credential file from its other copy. This call blocks."""
    restored: list[Path] = []
    lost = []
    errors = []
    required = (
        paths.key,
        paths.api_authority,
        paths.broker_authority,
        paths.api_certificate,
        paths.broker_certificate,
        paths.membership,
    )
    for path in (*required, paths.key_serial, history_file(paths.api_authority)):
        try:
            restored += filter(None, [repair_checked_mirror(path)])
        except (FileNotFoundError, DamagedFile):
            if path in required:
                lost.append(path)
        except OSError as error:
            errors.append((path, str(error.strerror)))
    return RepairResult(restored=tuple(restored), lost=tuple(lost), errors=tuple(errors))


def report_repairs(result: RepairResult, problems: Problems) -> None:
    """Report the files that a check has restored, and those that it could not write."""
    for path in result.restored:
        problems.repaired("FileRepaired", f"Restored the damaged file {path} from its other copy")
    if not result.errors:
        problems.clear(UNWRITABLE)
        return
    path, error = result.errors[0]
    problems.report(
        Problem(
            reason=UNWRITABLE,
            message=f"The agent cannot replace a damaged copy of {path}: {error}",
            values={"path": str(path.parent)},
        )
    )


def plan_problem(lost: Collection[Path], *, approval: str, kubeconfig: Path | None) -> Problem:
    """Describe the loss of both copies of some credential files.

    Args:
        lost: The lost files.
        approval: The arguments of `edgekube node approve` for the node's join request, or "" if no request
            is waiting for approval.
        kubeconfig: The administrator's kubeconfig if a server runs on this machine, or else None.
    """
    message = f"These files and their copies are damaged or missing: {', '.join(map(str, lost))}"
    if not approval:
        return Problem(reason=LOST, message=message)
    program = f"sudo edgekube --kubeconfig {shlex.quote(str(kubeconfig))}" if kubeconfig else "edgekube"
    command = f"{program} node approve {approval}"
    return Problem(reason=LOST, message=message, variant="Approve", values={"command": command})


class CredentialRepair:
    """Keeps the credential files of a running agent intact.

    Args:
        paths: The paths of the agent's files.
        node_name: The name of this node.
        request: Sends a join request to the server, and saves the files in the response.
        problems: Receives the repairs and the lost files.
    """

    def __init__(
        self, paths: AgentPaths, node_name: str, *, request: Callable[[], Awaitable[None]], problems: Problems
    ) -> None:
        self._paths = paths
        self._node_name = node_name
        self._request = request
        self._problems = problems
        self._needs_request = asyncio.Event()

    async def run(self) -> None:
        """Check the files periodically, and request the lost ones, until canceled."""
        # A request can wait for approval for days. The checks meanwhile report its verification code.
        await supervise(
            Component("checks", self._keep_checking), Component("requests", self._keep_requesting)
        )

    async def _keep_checking(self) -> None:
        while True:
            has_lost_files = await self._check()
            await asyncio.sleep(LOST_CHECK_SECONDS if has_lost_files else CHECK_SECONDS)

    async def _check(self) -> bool:
        """Repair the files, and return whether any is lost."""
        result = await asyncio.to_thread(repair_credentials, self._paths)
        report_repairs(result, self._problems)
        # `node_certificates` renews the API certificate over the existing connection to the broker.
        if set(result.lost) - {self._paths.api_certificate}:
            self._needs_request.set()
        else:
            self._needs_request.clear()
        if result.lost:
            self._problems.report(await asyncio.to_thread(self._describe, result.lost))
        else:
            self._problems.clear(LOST)
        return bool(result.lost)

    def _describe(self, lost: Collection[Path]) -> Problem:
        from edgekube.config.joining import status as join_status  # noqa: PLC0415 - rarely needed

        approval = ""
        if codes := join_status.read_codes(self._paths):
            flags = ["--replace"] if self._paths.key in lost else []
            approval = shlex.join([self._node_name, "--code", codes[0], *flags])
        kubeconfig = self._paths.local_server.kubeconfig
        return plan_problem(lost, approval=approval, kubeconfig=kubeconfig if kubeconfig.exists() else None)

    async def _keep_requesting(self) -> None:
        backoff = Backoff[str](first=2 * LOST_CHECK_SECONDS, limit=MAX_REQUEST_SECONDS)
        while True:
            await self._needs_request.wait()
            await self._request()
            await asyncio.sleep(backoff.next("request"))
