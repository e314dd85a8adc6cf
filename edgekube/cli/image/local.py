"""Implement the subcommands of `edgekube image` that import, list and remove container images.

They act on this machine's node, or on all nodes of a test cluster that `edgekube lab` created.
"""

import argparse
import contextlib
import hashlib
import os
import re
import secrets
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO

from edgekube.agent.kubelet.images.protocol import (
    AgentNotRunning,
    ImageCommandError,
    ImportArchive,
    ListedImage,
    ListImages,
    RemoveImage,
    Request,
    Response,
    send_request,
)
from edgekube.cli.hints import pasteable
from edgekube.cli.machine.host import need_root
from edgekube.cli.output import print_table
from edgekube.cli.parsing import UsageError, argument_type, describe
from edgekube.cli.progress import Progress
from edgekube.config.values import dns_label
from edgekube.install import settings
from edgekube.lib.architecture import architecture_mismatch, goarch
from edgekube.lib.filesystem.files import private_folder, sync_folder
from edgekube.lib.oci.reference import parse_reference
from edgekube.lib.oci.saved_images import SavedImage, read_decompressed, read_images

SHORT_ID_LENGTH = 12
CHUNK_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class Node:
    """A node whose data directory is on this machine.

    `name` is set only for the nodes of a test cluster that `edgekube lab` created.
    """

    agent_dir: Path
    name: str = ""

    @property
    def images_dir(self) -> Path:
        """The folder from which the agent loads container image archives."""
        return self.agent_dir / "images"

    @property
    def prefix(self) -> str:
        """The text that starts each message about this node."""
        return f"{self.name}: " if self.name else ""


def add_import(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube image import` and add its arguments."""
    describe(
        parser,
        """
        Pods use an imported image instead of pulling it from the registry, regardless of their
        `imagePullPolicy`. If the agent is not running, it loads the archive when it starts. This command
        needs root.
        """,
        examples="""
        # Import an archive
        sudo edgekube image import app.tar.gz

        # Import an image without writing a file
        podman save localhost/app:1 | sudo edgekube image import -

        # Import it on all nodes of the lab
        sudo edgekube image import app.tar --lab
        """,
    )
    parser.add_argument(
        "files",
        nargs="+",
        metavar="FILE",
        help=(
            "an archive from `docker save` or `podman save`, optionally compressed with gzip, bzip2, "
            "xz, zstd or lz4. Use - for standard input"
        ),
    )
    parser.add_argument(
        "--other-architecture",
        choices=("fail", "skip", "import"),
        default="fail",
        metavar="ACTION",
        help="what to do with an archive that was built for another CPU architecture",
    )
    _add_node_selection(parser)


def add_list(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube image list` and add its arguments."""
    describe(
        parser,
        """
        The table shows the size of each image, whether it was imported, and how many pods use it. This
        command needs root.
        """,
        examples="""
        # List the images
        sudo edgekube image list

        # Print only their names
        sudo edgekube image list -q
        """,
    )
    parser.add_argument("-q", "--quiet", action="store_true", help="print only the image names")
    _add_node_selection(parser)


def add_remove(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube image remove` and add its arguments."""
    describe(
        parser,
        """
        After you remove an imported image, the agent does not load it again from its archive. This command
        needs root.
        """,
        examples="""
        # Remove an image
        sudo edgekube image remove localhost/app:1
        """,
    )
    parser.add_argument("images", nargs="+", metavar="IMAGE", help="an image name or ID")
    parser.add_argument(
        "-f",
        "--force",
        action="store_true",
        help="remove the image name even if pods use the image. The containers of those pods keep running",
    )
    _add_node_selection(parser)


def _add_node_selection(parser: argparse.ArgumentParser) -> None:
    where = parser.add_mutually_exclusive_group()
    where.add_argument(
        "--data-dir",
        type=Path,
        metavar="DIR",
        help=(
            "the node's data directory, which contains agent/ (default: the data directory of "
            "this machine's node)"
        ),
    )
    where.add_argument(
        "--lab", action="store_true", help="act on all nodes of the test cluster that `edgekube lab` runs"
    )
    parser.add_argument(
        "--name",
        type=argument_type(dns_label),
        help="the name of the lab that `--lab` selects (default: `lab`)",
    )


def _nodes(options: argparse.Namespace, subcommand: str) -> list[Node]:
    need_root("image", subcommand)
    if options.lab:
        from edgekube.cli.lab import LABS, NAME  # noqa: PLC0415
        from edgekube.lab import Lab  # noqa: PLC0415 - slow to import, and only a lab needs it

        lab = Lab.find((LABS / (options.name or NAME)).resolve())
        return [Node(lab.options.directory / name / settings.AGENT, name) for name in lab.names]
    if options.name:
        raise UsageError(
            "--name selects a test cluster of `edgekube lab`, so it needs --lab. To select another "
            "node, use --data-dir."
        )
    installed = settings.Settings() if options.data_dir else settings.in_effect()
    agent_dir = (options.data_dir or installed.data_dir) / settings.AGENT
    if not agent_dir.is_dir() and settings.AGENT not in installed.services:
        raise UsageError(
            f"this machine has no node in {agent_dir.parent}. Run the command on a node, add "
            "--lab for the test cluster of `edgekube lab`, or start a cluster with: sudo "
            "edgekube up"
        )
    return [Node(agent_dir.absolute())]


def run_import(options: argparse.Namespace) -> int:
    """Import image archives into the selected nodes."""
    nodes = _nodes(options, "import")
    for file in options.files:
        if file != "-" and not Path(file).exists():
            raise UsageError(f"cannot import {file}: no such file")
    for node in nodes:
        private_folder(node.agent_dir)
        node.images_dir.mkdir(exist_ok=True)
    for file in options.files:
        with _regular_file(file, nodes[0].images_dir) as archive:
            for node in nodes:
                # The agent ignores this suffix, so it never loads a partially written archive.
                staged = node.images_dir / f".{secrets.token_hex(8)}.part"
                try:
                    _unpack(archive, staged)
                    _import_staged(staged, node, other_architecture=options.other_architecture)
                except (ValueError, ImageCommandError) as error:
                    reason = str(error).replace(str(staged), "the file")
                    raise UsageError(f"{node.prefix}cannot import {file}: {reason}") from error
                except OSError as error:
                    reason = error.strerror or str(error)
                    raise UsageError(f"cannot copy {file} to {node.images_dir}: {reason}") from error
                finally:
                    staged.unlink(missing_ok=True)
    return 0


@contextlib.contextmanager
def _regular_file(file: str, folder: Path) -> Iterator[Path]:
    """Provide a path to the contents of `file` that can be read several times.

    Standard input and pipes are first copied to a temporary file in `folder`.
    """
    if file != "-" and Path(file).is_file():
        yield Path(file)
        return
    with (
        contextlib.nullcontext(sys.stdin.buffer) if file == "-" else Path(file).open("rb") as source,
        tempfile.TemporaryFile(dir=folder) as copy,
    ):
        _copy(iter(partial(source.read, CHUNK_BYTES), b""), copy, activity="Receiving the archive")
        copy.flush()
        yield Path(f"/proc/self/fd/{copy.fileno()}")


def _unpack(archive: Path, target: Path) -> None:
    with target.open("xb") as copy:
        _copy(read_decompressed(archive), copy, activity="Unpacking the archive")
        with Progress("Writing the archive to the disk"):
            copy.flush()
            os.fsync(copy.fileno())


def _copy(chunks: Iterable[bytes], target: IO[bytes], *, activity: str) -> None:
    with Progress(activity) as progress:
        for chunk in chunks:
            target.write(chunk)
            progress.update(f"{target.tell() / 1e6:.1f}MB")


def _import_staged(staged: Path, node: Node, *, other_architecture: str) -> None:
    """Validate an image archive in the node's images folder, and make the agent load it.

    Raises:
        ValueError: The archive is invalid or was built for another architecture.
        ImageCommandError: The agent could not load the archive.
        OSError: The archive cannot be read or moved.
    """
    images = read_images(staged)
    names = list(dict.fromkeys(parse_reference(name).exact for image in images for name in image.names))
    if not names:
        raise ValueError(
            "the images in the archive have no names. Save them by name instead of by ID: podman "
            "save NAME:TAG"
        )
    if other_architecture != "import" and (problem := _architecture_problem(images)):
        if other_architecture == "fail":
            raise ValueError(
                f"{problem}. Build or pull the image with --platform linux/{goarch()}. "
                "If this node emulates that architecture, add --other-architecture=import."
            )
        print(f"{node.prefix}Skipped an archive: {problem}.")
        return
    try:
        with Progress(f"{node.prefix}Loading {', '.join(names)}"):
            response = send_request(node.agent_dir, ImportArchive(staged.name, _file_name(names)))
    except AgentNotRunning:
        staged.replace(node.images_dir / _file_name(names))
        sync_folder(node.images_dir)
        print(
            f"{node.prefix}Queued {', '.join(names)}. "
            "The agent will load the archive as soon as it runs and has joined a cluster."
        )
        return
    for image in response.images:
        print(f"{node.prefix}Imported {image.name} ({image.id[:SHORT_ID_LENGTH]})", flush=True)
    for warning in response.warnings:
        print(f"warning: {node.prefix}{warning}", file=sys.stderr)


def _architecture_problem(images: Sequence[SavedImage]) -> str:
    """Describe an image that cannot run here. A multi-architecture image needs one suitable platform."""
    suitable = {
        each.names for each in images if not architecture_mismatch(each.config.architecture, goarch())
    }
    for image in images:
        if image.names and image.names not in suitable:
            return f"{image.names[0]} is built for {image.config.architecture}, but this node is {goarch()}"
    return ""


def _file_name(names: Sequence[str]) -> str:
    """Derive a file name from the image names, so that a new version replaces the old file."""
    digest = hashlib.sha256("\n".join(sorted(names)).encode()).hexdigest()
    return f"{re.sub(r'[^A-Za-z0-9.-]+', '_', min(names))[-80:].lstrip('.')}-{digest[:8]}.tar"


def run_list(options: argparse.Namespace) -> int:
    """List the images of the selected nodes."""
    nodes = _nodes(options, "ls")
    responses = [(node, _request(node, ListImages())) for node in nodes]
    found = [(node, image) for node, response in responses if response for image in response.images]
    if options.quiet:
        for name in dict.fromkeys(image.name or image.id[:SHORT_ID_LENGTH] for _, image in found):
            print(name)
    elif any(response for _, response in responses):
        header = ["NODE", "IMAGE", "TAG", "IMAGE ID", "SIZE", "IMPORTED", "PODS"]
        first = 0 if options.lab else 1
        print_table(header[first:], [[node.name, *_cells(image)][first:] for node, image in found])
    return 0 if all(response for _, response in responses) else 1


def _cells(image: ListedImage) -> list[str]:
    reference = parse_reference(image.name)
    size = f"{image.size_bytes / 1e6:.1f}MB" if image.size_bytes >= 1e6 else f"{image.size_bytes / 1e3:.1f}kB"
    return [
        reference.repository if image.name else "<none>",
        reference.tag if image.name and reference.tag else "<none>",
        image.id[:SHORT_ID_LENGTH],
        size,
        "yes" if image.is_imported else "no",
        str(len(image.pods)),
    ]


def run_remove(options: argparse.Namespace) -> int:
    """Remove images from the selected nodes."""
    nodes = _nodes(options, "rm")
    exit_code = 0
    for node in nodes:
        for name in options.images:
            response = _request(node, RemoveImage(name, force=options.force))
            if response is None:
                exit_code = 1
                continue
            for image in response.images:
                print(f"{node.prefix}Removed {image.name or image.id[:SHORT_ID_LENGTH]}", flush=True)
    return exit_code


def _request(node: Node, request: Request) -> Response | None:
    """Send an image request to a node's agent, and return the agent's response.

    On failure, print the error and return None, so that the caller can continue with other nodes and images.
    """
    try:
        return send_request(node.agent_dir, request)
    except AgentNotRunning:
        check = "sudo edgekube lab list" if node.name else "sudo edgekube status"
        message = f"the agent is not running, or it has not joined a cluster yet. Check it with: {check}"
    except ImageCommandError as error:
        message = str(error)
    print(pasteable(f"error: {node.prefix}{message}", ("image", "lab", "list")), file=sys.stderr)
    return None
