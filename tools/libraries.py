"""Install the libraries of lock files into the running interpreter's environment.

pip spends most of an installation on parsing the index pages, which uses only one processor. Several pip
processes therefore fetch the wheels and check their hashes. A single one then installs them.

Usage: python -m tools.libraries LOCK_FILE...
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib import metadata
from pathlib import Path

from tools.lock import Pin, read_pins

PIP = (sys.executable, "-m", "pip", "--quiet")
MAX_PROCESSES = 4


def is_installed(pin: Pin) -> bool:
    """Return whether the environment has exactly the pinned version."""
    try:
        return metadata.version(pin.name) == pin.version
    except metadata.PackageNotFoundError:
        return False


def fetch_wheels(pins: Sequence[Pin], folder: Path) -> None:
    """Download or build the wheels of those pins that apply to this platform."""
    with tempfile.NamedTemporaryFile("w") as lock:
        lock.writelines(map(str, pins))
        lock.flush()
        options = ("--require-hashes", "--no-deps", "--wheel-dir", folder)
        subprocess.run([*PIP, "wheel", *options, "-r", lock.name], check=True)


def install(locks: Sequence[Path]) -> None:
    """Install the libraries that are missing or have another version."""
    # Two files can list the same library with different markers. One process must then get both entries.
    missing = {pin for lock in locks for pin in read_pins(lock) if not is_installed(pin)}
    names = sorted({pin.name for pin in missing})
    count = min(len(names), (os.cpu_count() or 1) + 1, MAX_PROCESSES)
    shares = [[pin for pin in missing if pin.name in names[first::count]] for first in range(count)]
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(MAX_PROCESSES) as threads:
        for fetch in [threads.submit(fetch_wheels, share, Path(folder)) for share in shares]:
            fetch.result()
        if wheels := sorted(Path(folder).iterdir()):
            # Most modules of these libraries are never imported, so compiling all of them would waste time.
            subprocess.run([*PIP, "install", "--no-index", "--no-deps", "--no-compile", *wheels], check=True)


if __name__ == "__main__":
    try:
        install([Path(name) for name in sys.argv[1:]])
    except subprocess.CalledProcessError as error:
        sys.exit(error.returncode)  # pip has printed the reason.
