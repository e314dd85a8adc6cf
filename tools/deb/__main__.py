"""Build edgekube's Debian packages for any architecture on any machine.

For example, run `python -m tools.deb --arch arm64`.
"""

import argparse
import gzip
import hashlib
import json
import os
import sys
import tempfile
import zipfile
from email.utils import formatdate
from pathlib import Path

from edgekube.cli.progress import Progress
from edgekube.install.steps import ProvisionError, output_of
from tools.deb import manual, sbom
from tools.deb.runtime import (
    ARCHITECTURES,
    LIBRARIES,
    PREFIX,
    SITE,
    compile_bytecode,
    debian_files,
    native_python,
    runtime,
)
from tools.deb.version import inspect_checkout, package_version

FILES = Path(__file__).with_name("files")
PROGRAMS = {"edgekube": "usr/bin", "postinst": "DEBIAN", "prerm": "DEBIAN", "postrm": "DEBIAN"}
DATA = {
    "usr/lib/systemd/system-preset/50-edgekube.preset": "50-edgekube.preset",
    "usr/lib/systemd/user-preset/50-edgekube.preset": "50-edgekube.preset",
    "usr/share/doc/edgekube/copyright": "copyright",
    "usr/share/lintian/overrides/edgekube": "lintian-overrides",
}
# The project has no mail address, but Debian's format requires one.
MAINTAINER = "The edgekube authors <edgekube@localhost>"
CHANGELOG = """\
edgekube ({version}) unstable; urgency=medium

  * Automated build. See changelog.gz for the changes in edgekube.

 -- {maintainer}  {date}
"""


def _stage(activity: str) -> Progress:
    """Announce a stage of the build on standard error. Standard output lists only the finished packages."""
    print(activity, file=sys.stderr, flush=True)
    return Progress(activity)


def add_documents(root: Path, source: Path, *, version: str, date: int) -> None:
    """Write the changelogs that Debian Policy 12.7 requires, and the pages to which error messages point.

    Args:
        root: The directory in which the package's files are assembled.
        source: The checkout that contains CHANGELOG.md and docs/.
        version: The package's Debian version.
        date: The date of the changelog entry, in seconds since 1970.
    """
    entry = CHANGELOG.format(version=version, maintainer=MAINTAINER, date=formatdate(date))
    texts = {"changelog.Debian.gz": entry.encode(), "changelog.gz": (source / "CHANGELOG.md").read_bytes()}
    for name, text in texts.items():
        (root / "usr/share/doc/edgekube" / name).write_bytes(gzip.compress(text, mtime=0))
    for page in source.glob("docs/**/*.md"):
        installed = root / "usr/share/doc/edgekube" / page.relative_to(source)
        installed.parent.mkdir(parents=True, exist_ok=True)
        installed.write_bytes(page.read_bytes())


def add_control_files(root: Path, *, architecture: str, version: str) -> None:
    """Write DEBIAN/control and DEBIAN/md5sums.

    Args:
        root: The directory in which the package's files are assembled.
        architecture: The Debian architecture, such as "arm64".
        version: The package's Debian version.
    """
    files = sorted(path for path in (root / "usr").rglob("*") if path.is_file() and not path.is_symlink())
    # `dpkg --verify` uses these checksums to find files that an SD card has damaged.
    sums = (f"{hashlib.md5(path.read_bytes()).hexdigest()}  {path.relative_to(root)}\n" for path in files)
    (root / "DEBIAN/md5sums").write_text("".join(sums))
    control = (FILES / "control").read_text()
    (root / "DEBIAN/control").write_text(
        control.format(
            version=version,
            architecture=architecture,
            maintainer=MAINTAINER,
            size=sum(path.stat().st_size // 1024 + 1 for path in files),
            libraries=", ".join(
                each for each in LIBRARIES if each not in ARCHITECTURES[architecture].private
            ),
        )
    )


def build_package(wheel: Path, architecture: str, *, python: Path, options: argparse.Namespace) -> Path:
    """Build the Debian package for one architecture and return its path.

    Args:
        wheel: The edgekube wheel to install into the package.
        architecture: The Debian architecture, such as "arm64".
        python: The path of Debian 12's Python interpreter for the build machine.
        options: The parsed `--source`, `--output` and `--fast` options.
    """
    with _stage(f"{architecture}: downloading Debian's Python"):
        debian = debian_files(architecture)
    project_version = wheel.name.split("-")[1]
    checkout = inspect_checkout(options.source, project_version)
    dates = [package.released for package in debian.bundled]
    version = package_version(project_version, checkout, bundled_dates=dates)
    date = max(checkout.changed, *dates)
    package = options.output / f"edgekube_{version}_{architecture}.deb"
    with tempfile.TemporaryDirectory() as work:
        root = Path(work, "root")
        prefix = root / PREFIX.relative_to("/")
        prefix.parent.mkdir(parents=True)
        with _stage(f"{architecture}: installing the libraries"):
            output_of(
                ("cp", "-R", runtime(architecture, options.source, debian=debian, python=python), prefix)
            )
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(prefix / SITE)
        with _stage(f"{architecture}: compiling edgekube"):
            compile_bytecode(prefix / SITE / "edgekube", prefix, python=python)
        (prefix / "BUILD").write_text(f"{version}\n")
        contents = sbom.describe(
            prefix / SITE,
            debian.bundled,
            version=version,
            architecture=architecture,
            compiled=ARCHITECTURES[architecture].compiled,
        )
        (prefix / "sbom.cdx.json").write_text(json.dumps(contents, indent=1) + "\n")
        # Only the interpreter is a program. Some wheels mark modules and shared libraries as executable.
        output_of(("chmod", "-R", "a-x,a+X", prefix / "lib"))
        for name, folder in PROGRAMS.items():
            output_of(("install", "-D", "-m755", FILES / name, root / folder / name))
        for path, name in DATA.items():
            output_of(("install", "-D", "-m644", FILES / name, root / path))
        add_documents(root, options.source, version=version, date=date)
        for path, content in manual.generate(date).items():
            (root / path).parent.mkdir(parents=True, exist_ok=True)
            (root / path).write_bytes(content)
        add_control_files(root, architecture=architecture, version=version)
        compression = ("-Zzstd", "-z1") if options.fast else ("-Zxz",)
        with _stage(f"{architecture}: compressing the package"):
            output_of(
                ("dpkg-deb", "--root-owner-group", *compression, "--build", root, package),
                env={**os.environ, "SOURCE_DATE_EPOCH": str(date)},
            )
    return package


def main() -> None:
    parser = argparse.ArgumentParser(prog="tools.deb", description=__doc__)
    parser.add_argument(
        "--arch",
        action="append",
        choices=ARCHITECTURES,
        help="an architecture to build for (can be repeated, default: all)",
    )
    parser.add_argument(
        "--source", type=Path, default=Path(__file__).parents[2], help="the checkout to package"
    )
    parser.add_argument("--output", type=Path, default=Path("dist"))
    parser.add_argument("--fast", action="store_true", help="use a faster but weaker compression, for tests")
    options = parser.parse_args()
    os.umask(0o022)
    options.output.mkdir(parents=True, exist_ok=True)
    with _stage("downloading the Python for this machine"):
        python = native_python()
    with tempfile.TemporaryDirectory() as work:
        hatchling = (sys.executable, "-m", "hatchling", "build", "--target=wheel", f"--directory={work}")
        output_of(("env", "--chdir", options.source, *hatchling))
        [wheel] = Path(work).glob("*.whl")
        for architecture in options.arch or ARCHITECTURES:
            print(build_package(wheel, architecture, python=python, options=options), flush=True)


if __name__ == "__main__":
    try:
        main()
    except ProvisionError as error:
        sys.exit(f"error: {error}")
