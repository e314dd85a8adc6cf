"""Implement `edgekube image push`, which uploads a container image to the cluster's servers."""

import argparse
import math
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from edgekube.agent.kubelet.images.reference import invalid_reference_reason
from edgekube.api.errors import Forbidden
from edgekube.cli.names import require_namespace
from edgekube.cli.parsing import UsageError, add_duration, add_namespace, deadline_after, describe
from edgekube.cli.progress import Progress, retry_during_outage
from edgekube.cli.session import METADATA_LIST, Session
from edgekube.cli.terminal import escape_controls, warn

if TYPE_CHECKING:
    from edgekube.client.image_push import PushResult

ARCHIVE_NAME = re.compile(r"\.(tar(\.\w+)?|tgz|tbz|tzst)$")
ENGINES = ("docker", "podman")


def add_push(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube image push` and add its arguments."""
    describe(
        parser,
        """
        The command uploads only the layers that the server lacks. The pods of the namespace then use the
        image under the same name, and their nodes download it from a server. You need the role `edit` in the
        namespace.
        """,
        examples="""
        # Push an image from Docker or podman
        edgekube image push myapp:1

        # Push one image for 64-bit and 32-bit boards
        edgekube image push myapp:1 --archive arm64.tar --archive armv7.tar

        # Push the image in an archive under the name that it has there
        edgekube image push myapp.tar
        """,
    )
    parser.add_argument(
        "image", metavar="IMAGE", help="the name of the image, such as myapp:1, or an archive"
    )
    source = parser.add_mutually_exclusive_group()
    source.add_argument(
        "--archive",
        action="append",
        default=[],
        metavar="FILE",
        help=(
            "read the image from a Docker or OCI archive, which may be compressed. Repeat this option for "
            "each architecture. Use - for standard input (default: none)"
        ),
    )
    source.add_argument(
        "--engine",
        choices=ENGINES,
        help="the program that has the image (default: Docker if it has the image, and otherwise podman)",
    )
    add_duration(
        parser,
        "--timeout",
        default="10m",
        text="how long to wait after the upload until most servers have a copy. 0 means no limit",
    )
    add_namespace(parser, "the namespace whose pods may use the image (default: the one in the context)")


def run_push(session: Session, options: argparse.Namespace) -> None:
    """Push an image, and wait until a majority of the servers stores it."""
    from edgekube.client.image_push import push_layout  # noqa: PLC0415 - slow to import
    from edgekube.lib.oci.image_layout import build_layout  # noqa: PLC0415

    image = options.image
    if not options.archive and ARCHIVE_NAME.search(image):
        options.archive = [image]
        image = _name_in(Path(image))
    if problem := "the name contains a digest" if "@" in image else invalid_reference_reason(image):
        raise UsageError(f"cannot push {image}: {problem}. Use a name with a tag, such as myapp:1")
    with tempfile.TemporaryDirectory(prefix="edgekube-") as name:
        require_namespace(session, session.namespace)
        folder = Path(name)
        archives = [_archive_path(file, folder) for file in options.archive]
        archives = archives or [
            _export(image, folder, engines=[options.engine] if options.engine else ENGINES)
        ]
        with Progress("Compressing the layers"):
            try:
                layout = build_layout(archives, folder, image=image)
            except ValueError as error:
                raise UsageError(f"cannot push {image}: {error}") from error
        _warn_of_missing_architectures(session, layout.platforms)
        with Progress("Uploading") as progress:
            result = push_layout(
                session.client,
                layout,
                namespace=session.namespace,
                image=image,
                progress=lambda sent, total: progress.update(f"{sent / 1e6:.1f} of {total / 1e6:.1f} MB"),
            )
        if result.has_moved_tag:
            _warn_of_moved_tag(image)
        uploaded_bytes = sum(blob.size for blob in result.uploaded)
        print(
            f"Uploaded {uploaded_bytes / 1e6:.1f} of {result.pushed.spec.size_bytes / 1e6:.1f} MB.",
            flush=True,
        )
        with Progress("Waiting for the servers to store the image"):
            note = f"{image} was pushed. To check its copies, run: edgekube image list"
            wait_until_stored(session, result, seconds=options.timeout, note=note)
    print(
        escape_controls(
            f"Pushed {image} ({', '.join(layout.platforms)}) to the namespace {session.namespace}."
        )
    )


def wait_until_stored(session: Session, result: "PushResult", *, seconds: float, note: str) -> None:
    """Wait until a majority of the servers stores a push.

    Args:
        seconds: The time limit, or 0 for none.
        note: The text to print if the server is unavailable at the end of that time.
    """
    from edgekube.client.image_push import POLL_SECONDS, wait_for_copies  # noqa: PLC0415 - slow to import

    wait = partial(wait_for_copies, session.client, result.pushed, deadline=deadline_after(seconds))
    retry_during_outage(wait, seconds or math.inf, interval=POLL_SECONDS, note=note)


def _name_in(archive: Path) -> str:
    """Return the name of the only image in an archive."""
    from edgekube.api.edge.pushed_images import without_default_prefix  # noqa: PLC0415 - slow to import
    from edgekube.lib.oci.saved_images import read_images  # noqa: PLC0415 - slow to import

    try:
        names = {name for image in read_images(archive) for name in image.names}
    except ValueError as error:
        raise UsageError(f"cannot push {archive}: {error}") from error
    if len(names) != 1:
        raise UsageError(
            f"the archive names {', '.join(sorted(names)) or 'no image'}. Choose one name: "
            f"edgekube image push IMAGE --archive {archive}"
        )
    return without_default_prefix(names.pop())


def _archive_path(file: str, folder: Path) -> Path:
    """Return the path of an archive. Standard input is copied into `folder` first."""
    if file != "-":
        return Path(file)
    with (folder / "input.tar").open("wb") as copy, Progress("Receiving the archive"):
        shutil.copyfileobj(sys.stdin.buffer, copy)
    return folder / "input.tar"


def _export(image: str, folder: Path, *, engines: Sequence[str]) -> Path:
    """Save an image from the first of the container engines that has it, and return the archive."""
    archive = folder / "export.tar"
    failures = []
    for engine in engines:
        if (program := shutil.which(engine)) is None:
            failures.append(f"{engine}: the program is not installed")
            continue
        with Progress(f"Reading the image from {engine}"):
            if engine == "podman" and not _run([program, "manifest", "exists", image]):
                # `podman save` would write only one architecture of a manifest list.
                failure = _run(
                    [program, "manifest", "push", "--quiet", "--all", image, f"oci-archive:{archive}"]
                )
            else:
                with archive.open("wb") as file:
                    failure = _run([program, "save", image], stdout=file.fileno())
        if not failure:
            return archive
        failures.append(f"{engine}: {failure}")
    raise UsageError(
        "\n".join((f"cannot read the image {image}. Build it first, or pass an --archive.", *failures))
    )


def _run(command: Sequence[str], *, stdout: int = subprocess.DEVNULL) -> str:
    """Run a program. Return the last line of its error output if it fails, and otherwise ""."""
    result = subprocess.run(  # noqa: S603 - no shell
        command, stdin=subprocess.DEVNULL, stdout=stdout, stderr=subprocess.PIPE, check=False
    )
    if not result.returncode:
        return ""
    return (
        result.stderr.decode(errors="replace").strip().rpartition("\n")[2] or f"exit code {result.returncode}"
    )


def _warn_of_moved_tag(image: str) -> None:
    warn(
        f"this push replaced another image named {image}. Workloads with a RolloutPolicy now roll it out "
        "in waves. Other containers get it when they restart, and `kubectl rollout undo` cannot restore "
        "their earlier image."
    )


def _warn_of_missing_architectures(session: Session, platforms: Sequence[str]) -> None:
    """Warn if some nodes cannot run the image, as happens when it was built for the laptop."""
    try:
        nodes = session.get("/api/v1/nodes", METADATA_LIST)["items"] or ()
    except Forbidden:
        return
    needed = {node["metadata"].get("labels", {}).get("kubernetes.io/arch", "") for node in nodes}
    for architecture in sorted(needed - {"", *(platform.split("/")[1] for platform in platforms)}):
        warn(
            f"the image is built for {', '.join(platforms)}, so the cluster's {architecture} nodes "
            f"cannot run it. To run it there, build it with --platform linux/{architecture}."
        )
