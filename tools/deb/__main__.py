"""Build Debian packages of edgekube, for any architecture on any: `python -m tools.deb --arch arm64`."""

import argparse
import hashlib
import os
import shutil
import sys
import tempfile
import tomllib
import zipfile
from pathlib import Path

from edgekube.provision.steps import ProvisionError, output_of
from tools.deb.runtime import ARCHITECTURES, LIBRARIES, PREFIX, SITE, compile_bytecode, runtime

FILES = Path(__file__).with_name("files")
PRESET = "50-edgekube.preset"
SCRIPTS = {"edgekube": "usr/bin", "postinst": "DEBIAN", "prerm": "DEBIAN", "postrm": "DEBIAN"}


def version_of(source: Path, wheel: Path) -> str:
    """Return the project's version on its tag; else with the number of commits, which orders builds, and a digest."""
    version = wheel.name.split("-")[1]
    try:
        if (
            output_of(("git", "-C", source, "describe", "--tags", "--always", "--dirty")).strip()
            == f"v{version}"
        ):
            return version
        commits = output_of(("git", "-C", source, "rev-list", "--count", "HEAD")).strip()
    except ProvisionError:
        commits = "0"
    return f"{version}+{commits}.{hashlib.sha256(wheel.read_bytes()).hexdigest()[:8]}"


def lay_out(root: Path, source: Path, *, wheel: Path, architecture: str, version: str) -> None:
    """Put the package's files below `root`."""
    requirements = tomllib.loads((source / "pyproject.toml").read_text())["project"]["dependencies"]
    prefix = root / PREFIX.relative_to("/")
    prefix.parent.mkdir(parents=True)
    output_of(("cp", "-a", runtime(architecture, requirements), prefix))
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(prefix / SITE)
    compile_bytecode(prefix, f"{SITE}/edgekube")
    (prefix / "BUILD").write_text(f"{version}\n")
    for name, folder in SCRIPTS.items():
        output_of(("install", "-D", "-m755", FILES / name, root / folder / name))
    for folder in ("system-preset", "user-preset"):
        output_of(("install", "-D", "-m644", FILES / PRESET, root / "usr/lib/systemd" / folder / PRESET))
    output_of(("install", "-D", "-m644", source / "LICENSE", root / "usr/share/doc/edgekube/copyright"))
    files = sorted(path for path in (root / "usr").rglob("*") if path.is_file() and not path.is_symlink())
    # For `dpkg --verify`: SD cards damage files.
    sums = (f"{hashlib.md5(path.read_bytes()).hexdigest()}  {path.relative_to(root)}\n" for path in files)
    (root / "DEBIAN/md5sums").write_text("".join(sums))
    libraries = ", ".join(each for each in LIBRARIES if each not in ARCHITECTURES[architecture].private)
    size = sum(path.stat().st_size // 1024 + 1 for path in files)
    control = (FILES / "control").read_text()
    (root / "DEBIAN/control").write_text(
        control.format(version=version, architecture=architecture, size=size, libraries=libraries)
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="tools.deb", description=__doc__)
    parser.add_argument(
        "--arch", action="append", choices=ARCHITECTURES, help="may be repeated; default: all"
    )
    parser.add_argument(
        "--source", type=Path, default=Path(__file__).parents[2], help="the checkout to package"
    )
    parser.add_argument("--version", help="default: the project's, and which commit")
    parser.add_argument("--output", type=Path, default=Path("dist"))
    parser.add_argument("--fast", action="store_true", help="compress little: for tests")
    options = parser.parse_args()
    os.umask(0o022)
    options.output.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as work:
        output_of(
            (
                sys.executable,
                "-m",
                "pip",
                "wheel",
                "--quiet",
                "--no-deps",
                "--wheel-dir",
                work,
                options.source.absolute(),
            )
        )
        [wheel] = Path(work).glob("*.whl")
        version = options.version or version_of(options.source, wheel)
        for architecture in options.arch or ARCHITECTURES:
            root, package = (
                Path(work, architecture),
                options.output / f"edgekube_{version}_{architecture}.deb",
            )
            lay_out(root, options.source, wheel=wheel, architecture=architecture, version=version)
            compression = ("-Zzstd", "-z1") if options.fast else ("-Zxz",)
            output_of(("dpkg-deb", "--root-owner-group", *compression, "--build", root, package))
            shutil.rmtree(root)
            print(package, flush=True)


if __name__ == "__main__":
    try:
        main()
    except ProvisionError as error:
        sys.exit(f"error: {error}")
