"""Provides faulty code, network profiles and Debian updates for the tests that change machines."""

from email.utils import formatdate

from tests.support.machines.bundles import checksum
from tests.support.machines.images import run

NO_CONTAINERS = """
async def _create(*_):
    raise InvalidContainerSpec("injected")
PodmanContainers._create = _create
"""
NEEDS_FILE_IN_RUN = "import os\nif not os.path.exists('/run/warm'):\n    raise SystemExit(1)\n"


def profile(address):
    return (
        "[connection]\nid=lan\ntype=ethernet\ninterface-name=eth0\n"
        f"[ipv4]\nmethod=manual\naddress1={address}\n[ipv6]\nmethod=disabled\n"
    )


def publish(machine, name, version, *, label, postinst="", depends="libc6"):
    """Add a package to a repository on a machine that looks like one of Debian's, and return its path."""
    folder = machine.path(f"/srv/{label}")
    control = folder / name / "DEBIAN"
    control.mkdir(parents=True, exist_ok=True)
    (control / "control").write_text(
        f"Package: {name}\nVersion: {version}\nArchitecture: all\nMaintainer: tests\nDescription: a test\n"
        f"Depends: {depends}\n"
    )
    (control / "postinst").write_text(f"#!/bin/sh\n{postinst}\n")
    (control / "postinst").chmod(0o755)
    run("dpkg-deb", "--build", control.parent, folder / f"{name}.deb")
    index = folder / "Packages"
    index.write_text(run("dpkg-scanpackages", ".", cwd=folder))
    codename = "trixie-security" if label == "Debian-Security" else "trixie"
    origin = label.removesuffix("-Security").replace("-", " ")
    (folder / "Release").write_text(
        f"Origin: {origin}\nLabel: {label}\nSuite: stable\nCodename: {codename}\n"
        f"Date: {formatdate(usegmt=True)}\n"
        f"SHA256:\n {checksum(index)} {index.stat().st_size} Packages\n"
    )
    machine.path(f"/etc/apt/sources.list.d/{label}.list").write_text(
        f"deb [trusted=yes] copy:/srv/{label} ./\n"
    )
    return f"/srv/{label}/{name}.deb"
