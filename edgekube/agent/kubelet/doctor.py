"""Runs the hardware and system checks on this node for `edgekube doctor --fleet`.

The checks run in a separate process, because they block and import many modules.
"""

import asyncio
import sys

import msgspec

from edgekube.api.errors import ServiceUnavailable
from edgekube.lib.process.programs import run_program
from edgekube.lib.tasks import time_limit
from edgekube.protocol.base import STDERR, STDOUT, Stream

COMMAND = (sys.executable, "-m", "edgekube.cli.main", "board", "check", "-o", "json")
TIMEOUT_SECONDS = 50.0


async def send_checks(stream: Stream, lock: asyncio.Lock) -> None:
    """Run this node's `edgekube doctor` checks and send the results as an HTTP response.

    The status and headers go to the stream's STDERR channel, and the body goes to its STDOUT channel. `lock`
    allows only one run at a time.

    Raises:
        ServiceUnavailable: The checks could not run or timed out.
    """
    try:
        async with time_limit(TIMEOUT_SECONDS), lock:
            _, output, errors = await run_program(*COMMAND)
    except OSError as error:
        raise ServiceUnavailable(
            f"the node's hardware and system checks did not finish: {error.strerror or 'timed out'}"
        ) from error
    if not output:
        raise ServiceUnavailable(
            "the node's hardware and system checks did not run: "
            f"{errors[-500:].decode(errors='replace').strip()}"
        )
    await stream.send(
        STDERR, msgspec.json.encode({"code": 200, "headers": {"Content-Type": "application/json"}})
    )
    await stream.send(STDOUT, output)
