"""Implement `edgekube volume import` and `export`, which stream a tar archive through the server."""

import argparse
import gzip
import io
import math
import re
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

from edgekube.api.edge.local_volumes import ARCHIVE_CHANGED, ARCHIVE_SUBRESOURCE, LocalVolume
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.cli.confirmation import confirm
from edgekube.cli.parsing import UsageError, describe
from edgekube.cli.progress import Progress, retry_during_outage
from edgekube.cli.session import Session
from edgekube.cli.terminal import escape_controls, warn
from edgekube.cli.volume import archives, requests
from edgekube.cli.volume.requests import VolumeError
from edgekube.client.errors import Unreachable
from edgekube.client.websocket import ERROR, STDERR, STDOUT, CommandStream
from edgekube.lib.formats.decoding import decode_json

INCONSISTENT = 3
Upload = Callable[[archives.Write], None]


def add_import(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube volume import` and add its arguments."""
    describe(
        parser,
        """
        The volume's pods stop during the upload. The node then sets the present data aside, so it needs space
        for both. If the import fails, the pods continue with the present data. The claim may be a new one.
        """,
        examples="""
        # Fill a volume with the files of a directory, for an app that runs as the user 1000
        edgekube volume import shop/db ./data --owner 1000:1000
        """,
    )
    requests.add_claim(parser)
    parser.add_argument("path", metavar="PATH", help="a directory, a tar file, or `-` for standard input")
    parser.add_argument(
        "--owner",
        type=_owner,
        metavar="UID:GID",
        help="the owner for the files of a directory (default: unchanged)",
    )
    requests.add_replacement_options(parser)


def _owner(text: str) -> tuple[int, int]:
    if found := re.fullmatch(r"(\d{1,9})(?::(\d{1,9}))?", text):
        return int(found[1]), int(found[2] or found[1])
    raise argparse.ArgumentTypeError(f"{text!r} is not a numeric owner such as 1000:1000")


def add_export(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube volume export` and add its arguments."""
    describe(
        parser,
        """
        The pods keep running. If they change files meanwhile, the command keeps the copy, prints a warning
        and exits with status 3. An archive keeps the owners of the files. A directory does so only for root.
        """,
        examples="""
        # Save the files of a volume in an archive
        edgekube volume export shop/db db.tar.gz
        """,
    )
    requests.add_claim(parser)
    parser.add_argument(
        "path",
        metavar="PATH",
        help="a new `.tar`, `.tar.gz` or `.tgz` file, a new directory, or `-` for standard output",
    )


def run_import(session: Session, options: argparse.Namespace) -> None:
    """Replace the files of a volume."""
    with ExitStack() as stack:
        upload = _open_source(options, stack)
        claim = requests.find_claim(session, options.claim)
        warning = (
            f"The pods of {claim} will stop, and {options.path} will replace its data and standby copies."
        )
        if claim.volume:
            confirm(options, warning + requests.sibling_warning(requests.volume_of(session, claim)))
        volume = requests.provision(session, claim, node=options.to)
        request = requests.send_request(session, volume, action="Import", options=options)
        with Progress(f"Uploading the files of {claim}") as progress:
            if stream := _open_import(session, volume, request=request, timeout_seconds=options.timeout):
                _send(stream, upload, progress=progress)
        message = requests.wait_for_result(
            session, volume, request_id=request, timeout_seconds=options.timeout
        )
    print(escape_controls(message))


def _open_source(options: argparse.Namespace, stack: ExitStack) -> Upload:
    path = Path(options.path)
    if options.path != "-" and path.is_dir():
        return partial(archives.pack, path, owner=options.owner)
    file = io.BufferedReader(
        stack.enter_context(io.FileIO(sys.stdin.fileno() if options.path == "-" else path))
    )
    if options.owner:
        raise UsageError("--owner requires a directory, because the files in an archive keep their owners")
    if file.seekable():
        # A wrong file must not stop the app.
        archives.copy_archive(archives.decompressed(file), lambda _data: None)
        file.seek(0)
    return partial(archives.copy_archive, archives.decompressed(file))


def _open(session: Session, volume: LocalVolume, query: dict[str, str]) -> CommandStream:
    return CommandStream(
        session.client, f"{LOCAL_VOLUMES.path('', volume.metadata.name)}/{ARCHIVE_SUBRESOURCE}", query
    )


def _open_import(
    session: Session, volume: LocalVolume, *, request: str, timeout_seconds: float
) -> CommandStream | None:
    """Return a stream when the node has stopped the pods, or None if the request ends before that."""

    def open_while_running() -> CommandStream | None:
        is_running = requests.read_result(session, volume, request_id=request).state == "Running"
        return _open(session, volume, {"import": request}) if is_running else None

    return retry_during_outage(
        open_while_running,
        timeout_seconds or math.inf,
        interval=requests.POLL_SECONDS,
        note="Nothing was uploaded, so the volume keeps its present data.",
    )


def _send(stream: CommandStream, upload: Upload, *, progress: Progress) -> None:
    """Send an archive, and end the input only if it is complete. The node reports errors in its status."""
    failures: list[Exception] = []
    size = 0

    def write(data: bytes) -> None:
        nonlocal size
        size += len(data)
        progress.update(f"{size >> 20} MiB")
        if data:
            stream.write(data)

    def send() -> None:
        try:
            upload(write)
            stream.write(b"")
        except (VolumeError, OSError) as error:
            failures.append(error)
            stream.interrupt()

    with closing(stream), suppress(Unreachable):
        threading.Thread(target=send, daemon=True).start()
        for _message in stream:
            pass
    if failures:
        raise VolumeError(f"{failures[0]}. The volume keeps its present data") from failures[0]


def run_export(session: Session, options: argparse.Namespace) -> int:
    """Copy the files of a volume to this computer."""
    claim = requests.find_claim(session, options.claim)
    volume = requests.volume_of(session, claim)
    changed = threading.Event()
    with closing(_open(session, volume, {})) as stream, Progress(f"Exporting {claim}") as progress:
        blocks = _receive(stream, changed, progress=progress)
        if options.path == "-":
            archives.copy_archive(blocks, sys.stdout.buffer.write)
        else:
            _save(blocks, Path(options.path))
            progress.print(f"The files of {claim} were exported to {options.path}.")
    if changed.is_set():
        warn(
            "files changed during the export, so a database in the copy may be unusable. "
            "For a consistent copy, stop the app and export again."
        )
    return INCONSISTENT if changed.is_set() else 0


def _receive(stream: CommandStream, changed: threading.Event, *, progress: Progress) -> Iterator[bytes]:
    size = 0
    for channel, data in stream:
        if channel == STDOUT:
            size += len(data)
            progress.update(f"{size >> 20} MiB")
            yield data
        elif (channel, data) == (STDERR, ARCHIVE_CHANGED):
            changed.set()
        elif channel == ERROR and (status := decode_json(data, dict)).get("status") != "Success":
            raise VolumeError(f"the export is incomplete: {status.get('message')}")


def _save(blocks: Iterator[bytes], path: Path) -> None:
    """Write an archive or a directory, which gets its name only when it is complete."""
    is_archive = path.name.endswith((".tar", ".tar.gz", ".tgz"))
    if not is_archive and path.suffix in {".zip", ".7z", ".gz", ".bz2", ".xz", ".zst"}:
        raise UsageError(f"the format of {path} is not supported. Use .tar, .tar.gz or .tgz")
    if not path.absolute().parent.is_dir() or path.exists():
        raise UsageError(f"{path} must be a new directory or a new .tar file, inside an existing directory")
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=f".{path.name}.") as folder:
        unfinished = Path(folder, path.name)
        if is_archive:
            unfinished.touch(mode=0o600)
            with unfinished.open("wb") if path.suffix == ".tar" else gzip.open(unfinished, "wb") as file:

                def write(data: bytes) -> None:
                    archives.require_space(unfinished.parent, len(data))
                    file.write(data)

                archives.copy_archive(blocks, write)
        else:
            archives.unpack(blocks, unfinished)
            unfinished.chmod(0o700)
        unfinished.replace(path)
