"""Defines the binary deltas between image layers, and runs xdelta3 to create and apply them.

A delta (RFC 3284) turns one uncompressed layer, the *base*, into another. Deltas between compressed layers
would be useless, because a small change alters the rest of a gzip stream.

A server adds two paths to the registry API of a pushed image:

- `deltas/MANIFEST?from=INDEX,INDEX` returns a `DeltaList` for the manifest with this digest. The query lists
  the digests of the images that the node has, with the newest first.
- `deltas/LAYER/DELTA` returns the delta with the digest DELTA, and supports range requests.
"""

import asyncio
import contextlib
import os
import shutil
import signal
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import IO

import msgspec

from edgekube.lib.aio import open_in_thread
from edgekube.lib.debian_packages import install_command
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.oci.manifests import Digest
from edgekube.lib.process.expendable import KILLED, URGENT, killed_message
from edgekube.lib.process.heavy_jobs import URGENT_WAIT_SECONDS, heavy_job
from edgekube.lib.process.helper_users import DELTA_USER, helper_environment
from edgekube.lib.process.liveness import CommandHung, unless_hung
from edgekube.lib.process.machine_memory import available_bytes, machine_memory_bytes
from edgekube.lib.process.programs import kill_and_wait

MAX_BASE_IMAGES = 8
"""The maximum number of images that a node offers as bases."""
PROGRAM = "xdelta3"
COMMON_FLAGS = ("-c", "-q", "-D", "-R")
"""Write to standard output, and never start an external program to compress or decompress the data."""
CREATE_FLAGS = ("-e", "-A=", "-S", "lzma")
"""`-A=` omits the file names, so that servers of the same size create the same delta from the same layers."""
THOROUGH_FLAGS = ("-6",)
"""With its default windows, xdelta3 needs about 170 MiB. It finds data that has moved by up to 32 MiB."""
FRUGAL_FLAGS = ("-3", "-B", str(32 << 20), "-W", str(1 << 20))
"""With these windows for the base and the layer, it needs about 60 MiB and searches half as far."""
THOROUGH_MEMORY_BYTES = 768 << 20
"""The memory from which a machine uses THOROUGH_FLAGS. A board with 1 GB has more than this."""
THOROUGH_AVAILABLE_BYTES = 256 << 20
"""The available memory that THOROUGH_FLAGS also require, which includes the default eviction threshold.

No cgroup limits the programs of an installed server, and xdelta3 can fill the memory before the agent reacts.
"""
APPLY_FLAGS = ("-d", "-B", str(16 << 20))
"""`-B` is the size of the cache for the base. It limits the memory usage, and does not affect the result."""
NICENESS = 5
"""xdelta3 gets a quarter of a core that it shares with a busy process. At 19, it would get less than 2%."""
MAX_CPU_SECONDS = 300
"""The CPU time of one run of xdelta3. Unlike the elapsed time, it does not depend on the machine's load."""


class DeltaError(EdgekubeError):
    """A delta cannot be created or applied."""


class LimitExceeded(DeltaError):
    """A delta needs too much space or CPU time, so another attempt would also fail."""


class _Killed(DeltaError):
    """xdelta3 was killed, probably for lack of memory."""


class Delta(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A delta that a node can download instead of a layer."""

    layer: Digest
    """The digest of the compressed layer in the manifest."""
    layer_bytes: int
    """The size of the layer without compression."""
    base: Digest
    """The diff ID of the base."""
    digest: Digest
    size: int


class DeltaList(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The deltas for the layers of one manifest. A layer is omitted if it has no useful delta."""

    deltas: tuple[Delta, ...] = ()
    reasons: tuple[str, ...] = ()
    """The reasons why deltas are missing. They appear in the events of pods."""
    is_complete: bool = True
    """False if the server is still creating deltas. The node then repeats its request."""
    is_postponed: bool = False
    """True if the server was too busy to create a delta, and accepts another attempt later."""


def require_program() -> str:
    """Return the path of xdelta3. Raise DeltaError if it is not installed."""
    path = shutil.which(PROGRAM)
    if path is None:
        raise DeltaError(f"{PROGRAM} is not installed. Install it with: {install_command(PROGRAM)}")
    return path


@contextlib.asynccontextmanager
async def anonymous_file(folder: Path) -> AsyncIterator[IO[bytes]]:
    """Provide a temporary file that has no name, so that neither a crash nor a power cut leaves it behind."""
    file = await open_in_thread(lambda: tempfile.TemporaryFile(dir=folder))  # noqa: SIM115 - closed below
    try:
        yield file
    finally:
        # Closing a large file frees its blocks, which can take seconds on an SD card.
        await asyncio.to_thread(file.close)


async def create_delta(base: IO[bytes], layer: IO[bytes], *, output: IO[bytes], max_bytes: int) -> None:
    """Write the delta between two uncompressed layers. `base` must be an `anonymous_file`.

    Raises:
        LimitExceeded: The delta would have more than `max_bytes`, or needs too much CPU time.
        DeltaError: xdelta3 is missing or has failed.
        OSError: A file cannot be written, or the program cannot be started.
    """

    async def create(flags: tuple[str, ...]) -> None:
        async with heavy_job(wait_seconds=URGENT_WAIT_SECONDS):
            await _run((*CREATE_FLAGS, *flags), base, source=layer, output=output, max_bytes=max_bytes)

    if machine_memory_bytes() >= THOROUGH_MEMORY_BYTES and available_bytes() >= THOROUGH_AVAILABLE_BYTES:
        with contextlib.suppress(_Killed):
            await create(THOROUGH_FLAGS)
            return
        await asyncio.to_thread(os.ftruncate, output.fileno(), 0)
        os.lseek(output.fileno(), 0, os.SEEK_SET)
    await create(FRUGAL_FLAGS)


async def apply_delta(base: IO[bytes], delta: IO[bytes], *, output: IO[bytes], max_bytes: int) -> None:
    """Write the layer that a delta describes. `base` must be an `anonymous_file`.

    The caller must verify the result. The exceptions are those of `create_delta`.
    """
    async with heavy_job(wait_seconds=URGENT_WAIT_SECONDS):
        await _run(APPLY_FLAGS, base, source=delta, output=output, max_bytes=max_bytes)


async def _run(
    flags: tuple[str, ...], base: IO[bytes], *, source: IO[bytes], output: IO[bytes], max_bytes: int
) -> None:
    """Run xdelta3 without privileges, with a reduced CPU priority and as an expendable program."""
    # The soft limit sends SIGXCPU. The hard limit sends SIGKILL, as the OOM killer does.
    limits = ("--core=0", f"--fsize={max_bytes}", f"--cpu={MAX_CPU_SECONDS}:{MAX_CPU_SECONDS + 5}")
    arguments = (*flags, *COMMON_FLAGS, "-s", f"/dev/fd/{base.fileno()}")
    for file in (base, source):
        file.flush()
        os.lseek(file.fileno(), 0, os.SEEK_SET)
    # The program opens the base again under its own user. No other user can find a file without a name.
    os.fchmod(base.fileno(), 0o444)
    process = await asyncio.create_subprocess_exec(
        *URGENT,
        *DELTA_USER.command("nice", "-n", str(NICENESS), "prlimit", *limits, require_program(), *arguments),
        stdin=source,
        stdout=output,
        stderr=asyncio.subprocess.PIPE,
        pass_fds=(base.fileno(),),
        cwd="/",
        env=helper_environment(),
    )
    try:
        _, message = await unless_hung(process.pid, process.communicate(), name=PROGRAM)
    except CommandHung as error:
        raise DeltaError(str(error)) from error
    finally:
        exit_code = await kill_and_wait(process)
    if exit_code == -signal.SIGXFSZ:
        raise LimitExceeded(f"the output of {PROGRAM} has more than {max_bytes} bytes")
    if exit_code == -signal.SIGXCPU:
        raise LimitExceeded(f"{PROGRAM} needs more than {MAX_CPU_SECONDS} s of CPU time")
    if exit_code == KILLED:
        raise _Killed(killed_message(PROGRAM, "machine"))
    if exit_code:
        reason = message.decode(errors="replace").partition("\n")[0]
        raise DeltaError(f"{PROGRAM} failed with exit code {exit_code}: {reason}")
