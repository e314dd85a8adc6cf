"""Runs all of the board's checks for `edgekube doctor --fleet`, in a process of their own: they block, and load much."""

import asyncio
import sys

import msgspec

from edgekube.api.errors import ServiceUnavailable
from edgekube.lib.process.programs import run_program
from edgekube.transport.base import STDERR, STDOUT, Stream

COMMAND = (sys.executable, "-m", "edgekube.cli.main", "board", "check", "-o", "json")
TIMEOUT_SECONDS = 50.0


async def send_checks(stream: Stream, turn: asyncio.Lock) -> None:
    """Send the results as an HTTP answer, its head on STDERR; one run at a time. Raises ServiceUnavailable."""
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS), turn:
            _, output, errors = await run_program(*COMMAND)
    except OSError as error:
        raise ServiceUnavailable(f"the checks did not finish: {error.strerror or 'timed out'}") from error
    if not output:
        raise ServiceUnavailable(f"the checks did not run: {errors[-500:].decode(errors='replace').strip()}")
    await stream.send(
        STDERR, msgspec.json.encode({"code": 200, "headers": {"Content-Type": "application/json"}})
    )
    await stream.send(STDOUT, output)
