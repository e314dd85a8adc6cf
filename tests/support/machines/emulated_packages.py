"""Runs edgekube's ARM packages under qemu-user, with only the libraries that they depend on."""

import os
import sys
from pathlib import Path

from edgekube.install.apt import AptDownloader, debian_sources
from tests.support.machines.images import cached, run
from tests.support.paths import REPO_ROOT

EMULATORS = {"arm64": "qemu-aarch64-static", "armhf": "qemu-arm-static"}
INTERPRETER = "usr/lib/edgekube/bin/python3"


def build_package(architecture: str, folder: Path) -> Path:
    """Build a package from this checkout, or use the release in the folder that EDGEKUBE_RELEASE names."""
    if release := os.environ.get("EDGEKUBE_RELEASE"):
        return next(Path(release).absolute().glob(f"*_{architecture}.deb"))
    args = ("--arch", architecture, "--fast", "--output", folder)
    return Path(run(sys.executable, "-m", "tools.deb", *args, cwd=REPO_ROOT).strip())


def emulated_python(package: Path, folder: Path, *, release: str) -> list[str]:
    """Unpack a package into `folder`, and return the command that runs its Python on a Debian release."""
    architecture, depends = (
        run("dpkg-deb", "--field", package, name).strip() for name in ("Architecture", "Depends")
    )
    libraries = ", ".join(each for each in depends.split(", ") if "lib" in each)

    def unpack(root: Path) -> None:
        apt = AptDownloader(folder / "apt", architecture)
        apt.update(debian_sources(release))
        run("apt-get", "-c", apt.state / "apt.conf", "--simulate", "satisfy", depends)
        apt.satisfy(libraries, folder / "debs")
        for each in (folder / "debs").glob("*.deb"):
            run("dpkg-deb", "--extract", each, root)
        if not (root / "lib").exists():
            (root / "lib").symlink_to("usr/lib")

    root = cached(f"libraries-{release}-{architecture}", depends, unpack)
    run("dpkg-deb", "--extract", package, folder)
    return [f"/usr/bin/{EMULATORS[architecture]}", "-L", str(root), str(folder / INTERPRETER)]
