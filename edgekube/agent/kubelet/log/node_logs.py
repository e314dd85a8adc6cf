"""Serve the files in /var/log and the systemd journal at the kubelet's `/logs/` endpoint (KEP-2258).

Symlinks that lead out of /var/log are not followed. Otherwise a pod that can write there could read any file
on the node. The only exception is the directory to which `pod_logs` moves the logs of pods.
"""

import asyncio
import os
import stat
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from html import escape
from http import HTTPStatus
from pathlib import Path
from typing import BinaryIO
from urllib.parse import quote, unquote, urlsplit

from edgekube.agent.kubelet.log.node_log_query import InvalidLogQuery, LogQuery, parse_query
from edgekube.lib.aio import open_in_thread
from edgekube.lib.filesystem.beneath import PathEscapes, open_beneath, open_regular
from edgekube.lib.filesystem.files import closing_descriptor
from edgekube.lib.process.programs import kill_and_wait
from edgekube.lib.tasks import time_limit

ROOT = Path("/var/log")
BLOCK_BYTES = 32 * 1024
JOURNAL_TIMEOUT_SECONDS = 30.0
"""The time limit for reading the journal."""
TEXT = "text/plain; charset=utf-8"


@dataclass(frozen=True, slots=True)
class LogResponse:
    """An HTTP response with a streamed body."""

    code: int
    headers: Mapping[str, str]
    body: AsyncIterator[bytes] = field(repr=False)
    file: BinaryIO | None = None
    """The open file from which the body is read, if any."""

    def close(self) -> None:
        """Release a response whose body will not be read."""
        if self.file is not None:
            self.file.close()


async def answer(url: str, root: Path = ROOT, *, moved: Path | None = None) -> LogResponse:
    """Return the response to a node log request.

    Args:
        url: The part of the URL after `/logs`.
        root: The directory to serve.
        moved: A directory outside `root` into which symlinks may lead.
    """
    parts = urlsplit(url)
    path = unquote(parts.path).lstrip("/")
    try:
        query = parse_query(parts.query)
        if query is not None:
            query.check(path)
        if query is not None and query.services:
            return LogResponse(200, {"Content-Type": TEXT}, _services(query, root))
    except InvalidLogQuery as error:
        return _text_response(error.code, f"{error}\n")
    if query is not None:
        path = query.files[0].replace("\\", "/").lstrip("/")
    return await open_in_thread(lambda: _file(root, path, moved=moved))


async def _chunks(*chunks: bytes) -> AsyncIterator[bytes]:
    for chunk in chunks:
        yield chunk


def _text_response(code: int, text: str, kind: str = TEXT, **headers: str) -> LogResponse:
    body = text.encode()
    all_headers = {"Content-Type": kind, "Content-Length": str(len(body)), **headers}
    return LogResponse(code, all_headers, _chunks(body))


def _open(root: Path, path: str, *, moved: Path | None) -> int:
    try:
        return open_beneath(root, path)
    except PathEscapes:
        if moved is None or "\0" in path:
            raise
    # The resolved path is not trusted. It is opened like any other, so it cannot leave `moved`.
    return open_beneath(moved, os.path.relpath(os.path.realpath(root / path), moved.resolve()))


def _file(root: Path, path: str, *, moved: Path | None = None) -> LogResponse:
    """Return the directory listing or the log file at `path` below `root`.

    The lookup cannot escape `root` and `moved`, even if the directories are modified concurrently.
    """
    try:
        with closing_descriptor(_open(root, path, moved=moved)) as descriptor:
            if stat.S_ISDIR(os.fstat(descriptor).st_mode):
                return _folder(descriptor, path)
            file = os.fdopen(open_regular(descriptor), "rb")
    except OSError:
        return _text_response(404, "404 page not found\n")
    kind = "application/octet-stream" if b"\0" in file.read(512) else TEXT
    size = os.fstat(file.fileno()).st_size
    return LogResponse(200, {"Content-Type": kind, "Content-Length": str(size)}, _read(file, size), file)


def _folder(descriptor: int, path: str) -> LogResponse:
    if path and not path.endswith("/"):
        return _text_response(301, "", Location=f"{quote(path.rpartition('/')[2])}/")
    with os.scandir(f"/proc/self/fd/{descriptor}") as entries:
        names = sorted(f"{e.name}/" if e.is_dir(follow_symlinks=False) else e.name for e in entries)
    links = "".join(f'<a href="{quote(name)}">{escape(name, quote=False)}</a>\n' for name in names)
    return _text_response(200, f"<!doctype html>\n<pre>\n{links}</pre>\n", "text/html; charset=utf-8")


async def _read(file: BinaryIO, size: int) -> AsyncIterator[bytes]:
    """Yield the first `size` bytes of a file in chunks, then close it."""
    with file:
        file.seek(0)
        while size and (chunk := await asyncio.to_thread(file.read, min(BLOCK_BYTES, size))):
            size -= len(chunk)
            yield chunk


def _log_of(root: Path, service: str) -> LogResponse:
    """Return a response with a service's log file, or with a message if it has none."""
    for path in (service, f"{service}.log", f"{service}/{service}.log"):
        response = _file(root, path)
        if response.code == HTTPStatus.OK:
            return response
    return _text_response(404, f"\nlog not found for {service}\n")


async def _services(query: LogQuery, root: Path) -> AsyncIterator[bytes]:
    units = b"".join([chunk async for chunk in _journal(["--field", "_SYSTEMD_UNIT"])]).decode(
        errors="replace"
    )
    in_journal = [name for name in query.services if name in units]
    others = [name for name in query.services if name not in units]
    if in_journal:
        async for chunk in _journal(query.journal(in_journal)):
            yield chunk
    if others and query.has_filters:
        names = " ".join(others)
        yield (
            f"\noptions present and query resolved to log files for [{names}]\n"
            "try without specifying options\n"
        ).encode()
        return
    for name in others:
        response = await open_in_thread(partial(_log_of, root, name))
        async for chunk in response.body:
            yield chunk


async def _journal(arguments: Sequence[str]) -> AsyncIterator[bytes]:
    """Yield the output of journalctl, or nothing if it is not installed."""
    try:
        process = await asyncio.create_subprocess_exec(
            "journalctl",
            *arguments,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
    except OSError:
        return
    assert process.stdout is not None
    try:
        async with time_limit(JOURNAL_TIMEOUT_SECONDS):
            while chunk := await process.stdout.read(BLOCK_BYTES):
                yield chunk
    except TimeoutError:
        yield b"\nerror: the journal took too long\n"
    finally:
        await kill_and_wait(process)
