"""
Air-gap bundle: a folder from which boards install without a network. Its names are valid on FAT.

    install.sh  SHA256SUMS  edgekube_<version>_<architecture>.deb  debs/<release>-<architecture>/  images/
"""

import hashlib
import re
import shutil
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from edgekube.provision.apt import AptDownloader, debian_sources
from edgekube.provision.steps import ProvisionError, output_of

CHECKSUMS = "SHA256SUMS"
INSTALLER = "install.sh"
RELEASES = ("bookworm", "trixie")
RECOMMENDED = ("haproxy",)


@dataclass(frozen=True, slots=True, kw_only=True)
class BundleContents:
    """What goes into a bundle: edgekube's `packages`, one an architecture, and Debian's that are `included` besides."""

    packages: Sequence[Path]
    releases: Sequence[str] = RELEASES
    images: Sequence[Path] = ()
    included: Sequence[str] = ()
    mirror: str = ""


def build(contents: BundleContents, folder: Path, *, say: Callable[[str], None]) -> None:
    """Make the bundle, or replace the one that is there once the new one is whole; raises ProvisionError, OSError."""
    if folder.exists() and not set(_files(folder)) <= _listed(folder):
        raise ProvisionError(
            f"--output {folder}: it holds files that are not a bundle's; name another folder"
        )
    sources = {release: debian_sources(release, contents.mirror) for release in contents.releases}
    packages = {_field(package, "Architecture"): package for package in contents.packages}
    if len(packages) < len(contents.packages):
        raise ProvisionError("--package: give one package for each architecture")
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent, prefix=".bundle-") as work:
        new = Path(work, "bundle")
        (new / "images").mkdir(parents=True)
        for number, image in enumerate(contents.images, 1):
            shutil.copyfile(image, new / "images" / _portable(f"{number}-{image.name}"))
        included = (*RECOMMENDED, *contents.included)
        for architecture, package in packages.items():
            name = f"edgekube_{_field(package, 'Version')}_{architecture}.deb"
            shutil.copyfile(package, new / _portable(name))
            for release, source in sources.items():
                say(f"downloading Debian's packages for {release} on {architecture}")
                repository = new / "debs" / f"{release}-{architecture}"
                apt = AptDownloader(Path(work, repository.name), architecture)
                apt.update(source)
                apt.satisfy(", ".join((_field(package, "Depends"), *included)), repository)
                write_index(repository)
                (repository / "included").write_text(" ".join(included) + "\n")
        seal(new)
        if folder.exists():
            folder.rename(Path(work, "old"))
        new.rename(folder)


def seal(folder: Path) -> None:
    """Add the installer and the checksums of all files."""
    shutil.copyfile(Path(__file__).with_name(INSTALLER), folder / INSTALLER)
    lines = [f"{_digest(folder / name)}  {name}\n" for name in _files(folder)]
    (folder / CHECKSUMS).write_text("".join(lines))


def verify(folder: Path) -> None:
    """Raise ProvisionError with the files that are missing or damaged."""
    sums = _checksums(folder)
    if INSTALLER not in sums:
        raise ProvisionError(
            f"{folder} is no bundle: {CHECKSUMS} is missing or incomplete; see edgekube bundle --help"
        )
    there = set(_files(folder))
    faults = [
        f"{name} is {'damaged' if name in there else 'missing'}"
        for name, digest in sums.items()
        if name not in there or _digest(folder / name) != digest
    ]
    if faults:
        raise ProvisionError(f"bundle {folder}: {'; '.join(faults[:10])}; copy or make it again")


def _checksums(folder: Path) -> dict[str, str]:
    file = folder / CHECKSUMS
    lines = file.read_text(errors="replace").splitlines() if file.is_file() else []
    return {name: digest for digest, _, name in (line.partition("  ") for line in lines)}


def _listed(folder: Path) -> set[str]:
    """Return the files of the bundle in a folder; none if it holds no bundle."""
    return set(_checksums(folder)) if (folder / "debs").is_dir() else set()


def _files(folder: Path) -> list[str]:
    if not folder.is_dir():
        raise ProvisionError(f"{folder} is no folder")
    names = (path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file())
    return sorted(name for name in names if name != CHECKSUMS)


def write_index(repository: Path) -> None:
    """Make a folder of packages a flat repository (sources.list(5))."""
    stanzas = []
    for downloaded in sorted(repository.glob("*.deb")):
        file = downloaded.rename(repository / _portable(downloaded.name))
        control = output_of(("dpkg-deb", "--field", file)).rstrip()
        stanzas.append(
            f"{control}\nFilename: ./{file.name}\nSize: {file.stat().st_size}\nSHA256: {_digest(file)}\n"
        )
    (repository / "Packages").write_text("\n".join(stanzas), encoding="utf-8")


def _field(package: Path, name: str) -> str:
    return output_of(("dpkg-deb", "--field", package, name)).strip()


def _portable(name: str) -> str:
    return re.sub(r"%3a|[^A-Za-z0-9._+~-]", "-", name)


def _digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
