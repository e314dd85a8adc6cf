"""Implements ExecSync with an interactive session, for runtimes that have no cheaper method."""

from collections.abc import Sequence

from edgekube.host.runtime.base import EXEC_OUTPUT_BYTES, ExecResult, SessionManager


async def exec_in_session(sessions: SessionManager, container: str, command: Sequence[str]) -> ExecResult:
    """Run a command in an exec session and wait for it to finish.

    Args:
        sessions: The session manager of the runtime.
        container: The container ID.
        command: The program and its arguments.

    Raises:
        ContainerRuntimeError: `SessionManager.exec` failed.
    """
    output = bytearray()
    session = await sessions.exec(container, command, stdin=False, tty=False)
    try:
        while (chunk := await session.read()) is not None:
            output += chunk[1][: EXEC_OUTPUT_BYTES - len(output)]
        return ExecResult(await session.wait(), bytes(output))
    finally:
        await session.close()
