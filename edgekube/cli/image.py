"""`edgekube image import`: put images from archives into this machine's node, for boards without a way to a registry."""

import argparse
import hashlib
import os
import re
import tempfile
from collections.abc import Sequence
from pathlib import Path

from edgekube.cli.machine import need_root
from edgekube.cli.parsing import UsageError
from edgekube.provision import settings


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.add_argument("action", choices=("import",))
    parser.add_argument(
        "file", nargs="+", type=Path,
        help="an archive that `podman save` or `docker save` wrote; it may be compressed by gzip, bzip2 or xz",
    )  # fmt: skip
    parser.add_argument(
        "--data-dir", type=Path, metavar="DIR", help="the cluster's files, as for `up`; default: those of the installation"
    )  # fmt: skip


def run(options: argparse.Namespace) -> int:
    """Copy the archives to where the agent loads them from: pods that wait for the images start by themselves."""
    need_root("image", options.action)
    installed = settings.Settings() if options.data_dir else settings.in_effect()
    folder = (options.data_dir or installed.data_dir) / "agent" / "images"
    if not folder.parent.is_dir() and settings.AGENT not in installed.services:
        raise UsageError(f"{folder.parent}: no node here; start one: edgekube up")
    for file in options.file:
        if not file.is_file():
            raise UsageError(f"{file}: no such file")
    folder.mkdir(parents=True, exist_ok=True)
    for file in options.file:
        print(f"{file} imported: {', '.join(_place(file, folder))}", flush=True)
    print("pods that wait for these images start by themselves")
    return 0


def _place(file: Path, folder: Path) -> Sequence[str]:
    """Put an archive, unpacked, into the agent's folder if it is a whole one, and return the images' names."""
    from edgekube.lib.files import sync_folder  # noqa: PLC0415 - only here
    from edgekube.runtime.saved_images import read_image_names, unpacked  # noqa: PLC0415

    # The agent looks at *.tar: it must not find half an archive.
    descriptor, part = tempfile.mkstemp(dir=folder, prefix=".", suffix=".part")
    try:
        with os.fdopen(descriptor, "wb") as copy:
            for piece in unpacked(file):
                copy.write(piece)
            copy.flush()
            os.fsync(copy.fileno())
        names = read_image_names(Path(part))
        if not names:
            raise UsageError(f"{file}: its images have no names; save them by name: podman save NAME:TAG")
        Path(part).replace(folder / _file_name(names))
    except ValueError as error:
        raise UsageError(str(error).replace(part, str(file))) from error
    except OSError as error:
        raise UsageError(f"{file} cannot be copied to {folder}: {error.strerror}") from error
    finally:
        Path(part).unlink(missing_ok=True)
    sync_folder(folder)
    return names


def _file_name(names: Sequence[str]) -> str:
    """Name an archive after its images: a newer one takes its place, another image's that was called the same does not."""
    digest = hashlib.sha256("\n".join(sorted(names)).encode()).hexdigest()
    return f"{re.sub(r'[^A-Za-z0-9.-]+', '_', names[0])[-80:].lstrip('.')}-{digest[:8]}.tar"
