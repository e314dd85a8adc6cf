"""Reads containers' logs for users, with bounded concurrency."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from pathlib import Path

from edgekube.node.log.reader import BLOCK, LogOptions, LogReader

POLL = 0.2
"""Seconds between looks at a log that somebody follows."""


async def read_log(
    path: Path, options: LogOptions, ended: Callable[[], bool], *, turns: asyncio.Semaphore | None = None
) -> AsyncGenerator[tuple[int, bytes], None]:
    """
    Yield (channel, bytes) of a log across its rotated files; a followed one until `ended()`.

    The files are read in threads, a piece at a time and no faster than the pieces are taken; of those who
    share `turns` only so many read at once.
    """
    reader = LogReader(path, options)
    turns = turns or asyncio.Semaphore()
    try:
        seeking = reader.seek()
        sought = False
        while not sought:
            async with turns:
                sought = await asyncio.to_thread(next, seeking, None) is None
        while True:
            over = ended() or not options.follow
            output: Sequence[tuple[int, bytes]] = ()
            if over or reader.has_grown():
                async with turns:
                    output = await asyncio.to_thread(reader.read)
            for piece in output:
                yield piece
            if not output:
                if over or reader.full:
                    return
                await asyncio.sleep(POLL)
    finally:
        reader.close()


def tail_text(path: Path, *, lines: int, limit: int) -> str:
    """Return the end of a log as text: at most `lines` lines and `limit` bytes, of the last blocks of the file."""
    reader = LogReader(path, LogOptions(tail_lines=lines), reach=BLOCK)
    try:
        for _ in reader.seek():
            pass
        text = b""
        while output := reader.read():
            text = b"".join((text, *(data for _, data in output)))[-limit:]
        return text.decode(errors="replace")
    finally:
        reader.close()
