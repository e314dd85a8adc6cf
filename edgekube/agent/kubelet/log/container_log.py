"""Stream container logs to users, with a limit on concurrent reads."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from pathlib import Path

from edgekube.agent.kubelet.log.reader import BLOCK_BYTES, LogOptions, LogReader

POLL_SECONDS = 0.2
"""The interval between checks for new output in a followed log."""


async def read_log(
    path: Path, options: LogOptions, ended: Callable[[], bool], *, turns: asyncio.Semaphore | None = None
) -> AsyncGenerator[tuple[int, bytes], None]:
    """Yield a container's log, including its rotated files, as (channel, data) chunks.

    The channel number identifies stdout or stderr. The files are read in threads, one chunk at a time, and
    only as fast as the caller consumes them.

    Args:
        path: The current log file.
        ended: Returns True when a followed log will receive no more output.
        turns: A shared semaphore that limits how many logs are read at the same time.
    """
    reader = LogReader(path, options)
    turns = turns or asyncio.Semaphore()
    try:
        seeking = reader.seek()
        positioned = False
        while not positioned:
            async with turns:
                positioned = await asyncio.to_thread(next, seeking, None) is None
        while True:
            finished = ended() or not options.follow
            output: Sequence[tuple[int, bytes]] = ()
            if finished or reader.has_grown():
                async with turns:
                    output = await asyncio.to_thread(reader.read)
            for chunk in output:
                yield chunk
            if not output:
                if finished or reader.full:
                    return
                await asyncio.sleep(POLL_SECONDS)
    finally:
        reader.close()


def tail_text(path: Path, *, lines: int, limit: int) -> str:
    """Return the end of a log as text, reading only the last blocks of the file.

    Args:
        lines: The maximum number of lines.
        limit: The maximum number of bytes.
    """
    reader = LogReader(path, LogOptions(tail_lines=lines), reach=BLOCK_BYTES)
    try:
        for _ in reader.seek():
            pass
        text = b""
        while output := reader.read():
            text = b"".join((text, *(data for _, data in output)))[-limit:]
        return text.decode(errors="replace")
    finally:
        reader.close()
