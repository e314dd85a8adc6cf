"""ExecSync by way of an interactive session, for runtimes that have nothing cheaper."""

from collections.abc import Sequence

from edgekube.runtime.base import EXEC_OUTPUT_BYTES, ExecResult, SessionManager


async def exec_in_session(sessions: SessionManager, container: str, command: Sequence[str]) -> ExecResult:
    """Run a command to its end; raises as `SessionManager.exec`."""
    output = bytearray()
    session = await sessions.exec(container, command, stdin=False, tty=False)
    try:
        while (piece := await session.read()) is not None:
            output += piece[1][: EXEC_OUTPUT_BYTES - len(output)]
        return ExecResult(await session.wait(), bytes(output))
    finally:
        await session.close()
