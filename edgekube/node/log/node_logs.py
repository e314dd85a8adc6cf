"""
Node logs: files below /var/log and the journal of services, at kubelet's `/logs/` (KEP-2258).

Links that lead out of /var/log are not followed: a pod that may write there must not read the node.
"""

import asyncio
import os
import stat
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from html import escape
from http import HTTPStatus
from pathlib import Path
from typing import BinaryIO
from urllib.parse import quote, unquote, urlsplit

from edgekube.lib.filesystem.beneath import open_beneath, open_regular
from edgekube.node.log.node_log_query import LogQuery, Refused, parse_query

ROOT = Path("/var/log")
BLOCK = 32 * 1024
PATIENCE = 30.0
"""Seconds that reading the journal may take."""
TEXT = "text/plain; charset=utf-8"


@dataclass(frozen=True, slots=True)
class Answer:
    """An HTTP answer: its code, headers, and the body in pieces."""

    code: int
    headers: Mapping[str, str]
    body: AsyncIterator[bytes] = field(repr=False)


async def answer(url: str, root: Path = ROOT) -> Answer:
    """Return what is asked for by what comes after `/logs`."""
    parts = urlsplit(url)
    path = unquote(parts.path).lstrip("/")
    try:
        query = parse_query(parts.query)
        if query is not None:
            query.check(path)
        if query is not None and query.services:
            return Answer(200, {"Content-Type": TEXT}, _services(query, root))
    except Refused as error:
        return _said(error.code, f"{error}\n")
    if query is not None:
        path = query.files[0].replace("\\", "/").lstrip("/")
    return await asyncio.to_thread(_file, root, path)


async def _pieces(*pieces: bytes) -> AsyncIterator[bytes]:
    for piece in pieces:
        yield piece


def _said(code: int, text: str, kind: str = TEXT, **headers: str) -> Answer:
    body = text.encode()
    about = {"Content-Type": kind, "Content-Length": str(len(body)), **headers}
    return Answer(code, about, _pieces(body))


def _file(root: Path, path: str) -> Answer:
    """Return a folder's list or a file; what others put there meanwhile leads nowhere else."""
    try:
        found = open_beneath(root, path)
        try:
            if stat.S_ISDIR(os.fstat(found).st_mode):
                return _folder(found, path)
            file = os.fdopen(open_regular(found), "rb")
        finally:
            os.close(found)
    except OSError:
        return _said(404, "404 page not found\n")
    kind = "application/octet-stream" if b"\0" in file.read(512) else TEXT
    size = os.fstat(file.fileno()).st_size
    return Answer(200, {"Content-Type": kind, "Content-Length": str(size)}, _read(file, size))


def _folder(descriptor: int, path: str) -> Answer:
    if path and not path.endswith("/"):
        return _said(301, "", Location=f"{quote(path.rpartition('/')[2])}/")
    with os.scandir(f"/proc/self/fd/{descriptor}") as entries:
        names = sorted(f"{e.name}/" if e.is_dir(follow_symlinks=False) else e.name for e in entries)
    links = "".join(f'<a href="{quote(name)}">{escape(name, quote=False)}</a>\n' for name in names)
    return _said(200, f"<!doctype html>\n<pre>\n{links}</pre>\n", "text/html; charset=utf-8")


async def _read(file: BinaryIO, size: int) -> AsyncIterator[bytes]:
    """Yield a file as long as it was when it was asked for, and close it."""
    with file:
        file.seek(0)
        while size and (piece := await asyncio.to_thread(file.read, min(BLOCK, size))):
            size -= len(piece)
            yield piece


def _log_of(root: Path, service: str) -> Answer | None:
    """Return the file that a service logs to; None when there is none."""
    for place in (service, f"{service}.log", f"{service}/{service}.log"):
        found = _file(root, place)
        if found.code == HTTPStatus.OK:
            return found
    return None


async def _services(query: LogQuery, root: Path) -> AsyncIterator[bytes]:
    known = b"".join([piece async for piece in _journal(["--field", "_SYSTEMD_UNIT"])]).decode(
        errors="replace"
    )
    own = [name for name in query.services if name in known]
    others = [name for name in query.services if name not in known]
    if own:
        async for piece in _journal(query.journal(own)):
            yield piece
    if others and query.narrowed:
        names = " ".join(others)
        yield f"\noptions present and query resolved to log files for [{names}]\ntry without specifying options\n".encode()
        return
    for name in others:
        found = await asyncio.to_thread(_log_of, root, name)
        if found is None:
            yield f"\nlog not found for {name}\n".encode()
            continue
        async for piece in found.body:
            yield piece


async def _journal(arguments: Sequence[str]) -> AsyncIterator[bytes]:
    """Yield what journalctl says; nothing where there is none."""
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
        async with asyncio.timeout(PATIENCE):
            while piece := await process.stdout.read(BLOCK):
                yield piece
    except TimeoutError:
        yield b"\nerror: the journal took too long\n"
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                process.kill()
        await process.wait()
