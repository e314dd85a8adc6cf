"""Builds Debian packages and offline bundles of this checkout and of an earlier commit."""

import hashlib
import os
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

from edgekube.lab import demo
from tests.support.baseline import previous_commit
from tests.support.machines.images import CACHE, cached, remove, run
from tests.support.paths import REPO_ROOT
from tools.deb.version import PACKAGED

BIN = Path(sys.executable).parent
RELEASE = Path(os.environ.get("EDGEKUBE_RELEASE", REPO_ROOT / "dist/release"))
# The files that determine the content of a bundle, apart from the edgekube package itself.
RECIPE = ("tools/deb/files/control", "edgekube/install/bundle.py", "edgekube/install/install.sh")


def current_package(architecture: str = "") -> Path:
    """Return the package of the working tree. The default architecture is that of this machine."""
    names = run(
        "git", "ls-files", "--cached", "--others", "--exclude-standard", *PACKAGED, cwd=REPO_ROOT
    ).splitlines()
    recipe = [(name, checksum(REPO_ROOT / name)) for name in sorted(names) if (REPO_ROOT / name).is_file()]
    return _cached_package(
        cached(
            f"{architecture or 'current'}-package",
            recipe,
            lambda output: _build(REPO_ROOT, output, architecture),
        )
    )


def package_in(release: Path) -> Path:
    """Return the package for this machine's architecture from the folder of a release."""
    [package] = release.glob(f"edgekube_*_{run('dpkg', '--print-architecture').strip()}.deb")
    return package


def previous_package() -> Path:
    """Return the package of the commit from which the tests upgrade."""
    commit = run("git", "rev-parse", previous_commit(), cwd=REPO_ROOT).strip()

    def build(output: Path) -> None:
        with tempfile.TemporaryDirectory() as source:
            # This subprocess of git does not inherit the setting from tools/as-root.
            upload_pack = "--upload-pack=git -c 'safe.directory=*' upload-pack"
            run("git", "clone", upload_pack, "--shared", "--no-checkout", REPO_ROOT, source)
            run("git", "checkout", commit, cwd=Path(source))
            _build(Path(source), output)

    return _cached_package(cached("previous-package", commit, build))


def broken_package(folder: Path) -> Path:
    """Return a package with a higher version whose server exits immediately."""
    crash = "def run(*_, **__):\n    return 1\n"
    return changed_package(folder, "99", additions={"server/app/main.py": crash})


def changed_package(
    folder: Path, version: str, *, additions: Mapping[str, str], original: Path | None = None
) -> Path:
    """Return a copy of a package with another version.

    Args:
        folder: An empty directory for the package.
        version: The Debian version of the copy.
        additions: The Python code to append to each module. The keys are paths relative to `edgekube/`.
        original: The package to copy. The default is that of the working tree.
    """
    root = folder / "root"
    run("dpkg-deb", "--raw-extract", original or current_package(), root)
    run("sed", "-i", f"s/^Version: .*/Version: {version}/", root / "DEBIAN/control")
    (root / "usr/lib/edgekube/BUILD").write_text(f"{version}\n")
    for name, code in additions.items():
        module = root / "usr/lib/edgekube/lib/site-packages/edgekube" / name
        module.write_text(f"{module.read_text()}\n{code}")
        for compiled in module.parent.glob(f"__pycache__/{module.stem}.*"):
            compiled.unlink()
    run("dpkg-deb", "-Zzstd", "-z1", "--build", root, folder)
    remove(root)
    return next(folder.glob("*.deb"))


def bundle_of(package: Path, folder: Path, *, included: tuple[str, ...] = ()) -> Path:
    """Create a bundle with the package and the demo image in `folder`.

    Only the first call downloads from the Debian mirror. Later calls use the cache.
    """

    def build(output: Path) -> None:
        with tempfile.TemporaryDirectory() as images:
            demo.place_image(Path(images))
            more = [
                *(f"--image={each}" for each in Path(images).iterdir()),
                *(f"--include={each}" for each in included),
            ]
            run(BIN / "edgekube", "admin", "bundle", "--package", package, "--output", output, *more)

    run(
        "cp",
        "-a",
        cached("bundle", ([checksum(REPO_ROOT / name) for name in RECIPE], included), build),
        folder,
    )
    (other,) = folder.glob("*.deb")
    other.unlink()
    run("cp", package, folder)
    lines = [line for line in (folder / "SHA256SUMS").read_text().splitlines() if other.name not in line]
    (folder / "SHA256SUMS").write_text("\n".join([*lines, f"{checksum(package)}  {package.name}\n"]))
    return folder


def checksum(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


def _build(source: Path, output: Path, architecture: str = "") -> None:
    architecture = architecture or run("dpkg", "--print-architecture").strip()
    run(
        sys.executable,
        "-m",
        "tools.deb",
        "--fast",
        "--arch",
        architecture,
        "--source",
        source,
        "--output",
        output,
        cwd=REPO_ROOT,
    )


def _cached_package(folder: Path) -> Path:
    """Return the package in a cache directory, and keep only the four newest packages of its kind."""
    folder.touch()
    kind = CACHE.glob(f"{folder.name.rpartition('-')[0]}-*/")
    for old in sorted(kind, key=lambda path: path.stat().st_mtime)[:-4]:
        remove(old)
    return next(folder.glob("*.deb"))
