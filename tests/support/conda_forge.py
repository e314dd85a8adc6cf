"""Installs programs that Debian does not package from conda-forge."""

import sys
from pathlib import Path

from tests.support.machines.images import cached, run

# Debian has no conda client. This one is a library from PyPI without dependencies.
CLIENT = "py-rattler==0.30.2"
INSTALL_SCRIPT = """
import asyncio, os, sys
client, prefix, *specs = sys.argv[1:]
sys.path.insert(0, client)
import rattler

async def install():
    packages = await rattler.solve(["conda-forge"], specs, virtual_packages=rattler.VirtualPackage.detect())
    # Programs such as Python record their own path, and the cache renames the directory afterward.
    final = prefix.removesuffix(".partial")
    await rattler.install(packages, prefix, alternative_target_prefix=final, show_progress=False)

asyncio.run(install())
# The threads of the library can crash the interpreter while it shuts down.
os._exit(0)
"""


def install(*specs: str) -> Path:
    """Return a cached directory whose `bin` has the programs of these packages, such as `traefik==3.7.1`."""
    pip = (sys.executable, "-m", "pip", "install", "--quiet", "--no-deps")
    client = cached("conda-client", CLIENT, lambda folder: run(*pip, "--target", folder, CLIENT))
    return cached(
        "conda-forge", specs, lambda prefix: run(sys.executable, "-c", INSTALL_SCRIPT, client, prefix, *specs)
    )
