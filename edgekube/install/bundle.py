"""Build and verify air-gap bundles, from which boards install without a network.

A bundle is a directory whose file names are valid on FAT:

  install.sh  SHA256SUMS  edgekube_<version>_<architecture>.deb  debs/<release>-<architecture>/  images/

SHA256SUMS detects damage. A signed bundle also has SHA256SUMS.sig, which detects forgery if the user supplies
the public key. The bundle never contains that key, because a forger could replace it too.
"""

import hashlib
import re
import shutil
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from edgekube.install import signatures
from edgekube.install.apt import AptDownloader, debian_sources
from edgekube.install.steps import ProvisionError, output_of
from edgekube.lib.filesystem.files import sync_file_system

CHECKSUMS = "SHA256SUMS"
INSTALLER = "install.sh"
RELEASES = ("bookworm", "trixie")
RECOMMENDED = ("haproxy",)


@dataclass(frozen=True, slots=True, kw_only=True)
class BundleContents:
    """The contents of an offline installation bundle.

    Attributes:
        packages: edgekube's packages, one for each architecture.
        releases: The code names of the Debian releases whose dependencies are downloaded.
        images: Container image archives.
        included: The names of additional Debian packages to install.
        mirror: The URL of a Debian mirror. If it is empty, this machine's mirrors are used.
        signing_key: The GnuPG key that signs the bundle. If it is empty, the bundle is not signed.
        keyring: Public keys, one of which must have signed the packages.
    """

    packages: Sequence[Path]
    releases: Sequence[str] = RELEASES
    images: Sequence[Path] = ()
    included: Sequence[str] = ()
    mirror: str = ""
    signing_key: str = ""
    keyring: Path | None = None


@dataclass(frozen=True, slots=True)
class VerifiedBundle:
    """A bundle's directory, and the content of its checksum file at the time of the verification."""

    folder: Path
    checksums: bytes

    def read(self, name: str) -> bytes:
        """Return the content of a file. Raise ProvisionError unless it is the verified content."""
        content = (self.folder / name).read_bytes()
        if hashlib.sha256(content).hexdigest() != _parse(self.checksums).get(name):
            raise ProvisionError(f"{self.folder / name} has changed since it was verified")
        return content


def build(contents: BundleContents, folder: Path, *, say: Callable[[str], None]) -> None:
    """Create an offline installation bundle in `folder`.

    An existing bundle is replaced only after the new one is complete.

    Args:
        say: Prints a progress message.

    Raises:
        ProvisionError: The contents are invalid, or downloading or signing failed.
        OSError: The bundle cannot be written.
    """
    if folder.exists() and not set(_files(folder)) <= _listed(folder):
        raise ProvisionError(
            f"--output {folder} contains files that do not belong to a bundle; choose another folder"
        )
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent, prefix=".bundle-") as work:
        packages = _copy_packages(contents, Path(work))
        sources = {release: debian_sources(release, contents.mirror) for release in contents.releases}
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
        if contents.signing_key:
            signatures.sign(new / CHECKSUMS, contents.signing_key)
        # apt, gpg and the copies above do not sync. A power cut must not leave only an incomplete bundle.
        sync_file_system(new)
        if folder.exists():
            folder.rename(Path(work, "old"))
        new.rename(folder)


def _copy_packages(contents: BundleContents, work: Path) -> dict[str, Path]:
    """Return a verified private copy of the package of each architecture."""
    packages = {}
    for number, package in enumerate(contents.packages):
        copy = work / f"{number}-{package.name}"
        copy_package(package, copy, keyring=contents.keyring)
        packages[_field(copy, "Architecture")] = copy
    if len(packages) < len(contents.packages):
        raise ProvisionError(
            "--package: two packages have the same architecture. Pass only one package for each architecture"
        )
    return packages


def seal(folder: Path) -> None:
    """Finish an offline installation bundle by adding its installer script and checksum file."""
    shutil.copyfile(Path(__file__).with_name(INSTALLER), folder / INSTALLER)
    write_checksums(folder)


def write_checksums(folder: Path) -> None:
    """List all files of a directory in SHA256SUMS, in the format of sha256sum(1)."""
    lines = [f"{digest_of(folder / name)}  {name}\n" for name in _files(folder)]
    (folder / CHECKSUMS).write_text("".join(lines))


def verify(folder: Path, keyring: Path | None = None) -> VerifiedBundle:
    """Check the files of an offline installation bundle against its checksums.

    Args:
        folder: The bundle's directory. If `keyring` is given, it can also be a release that `make release`
            built.
        keyring: Public keys. If given, one of them must have signed the checksums, and the checksums must
            list every file.

    Raises:
        ProvisionError: A file is missing, damaged or not signed.
    """
    present = set(_files(folder))
    checksums = _read_checksums(folder, keyring)
    sums = _parse(checksums)
    if not keyring and INSTALLER not in sums:
        raise ProvisionError(
            f"{folder} is not a bundle: {CHECKSUMS} is missing or incomplete. "
            "See `edgekube admin bundle --help`."
        )
    problems = [
        f"{name} is {'damaged' if name in present else 'missing'}"
        for name, digest in sums.items()
        if name not in present or not (folder / name).is_file() or digest_of(folder / name) != digest
    ]
    if keyring:
        problems += [
            f"{name} is not signed (the bundle's checksum file does not list it)"
            for name in sorted(present - sums.keys())
        ]
    if problems:
        raise ProvisionError(
            f"cannot verify the bundle {folder}: {'; '.join(problems[:10])}. Copy or build it again."
        )
    return VerifiedBundle(folder, checksums)


def copy_package(package: Path, copy: Path, *, keyring: Path | None) -> None:
    """Copy a package. With `keyring`, check the copy against the signed checksum file next to the original.

    Raises:
        ProvisionError: No key in `keyring` signed this package.
    """
    shutil.copyfile(package, copy)
    if keyring and _parse(_read_checksums(package.parent, keyring)).get(package.name) != digest_of(copy):
        raise ProvisionError(f"{package} does not match the signed {CHECKSUMS}. Download it again.")


def _read_checksums(folder: Path, keyring: Path | None = None) -> bytes:
    file = folder / CHECKSUMS
    if keyring:
        return signatures.read_signed(file, keyring)
    return file.read_bytes() if file.is_file() else b""


def _parse(checksums: bytes) -> dict[str, str]:
    lines = checksums.decode(errors="replace").splitlines()
    return {name: digest for digest, _, name in (line.partition("  ") for line in lines)}


def _listed(folder: Path) -> set[str]:
    """Return the files that a bundle's checksums list, or an empty set if `folder` is not a bundle."""
    return set(_parse(_read_checksums(folder))) if (folder / "debs").is_dir() else set()


def _files(folder: Path) -> list[str]:
    if not folder.is_dir():
        raise ProvisionError(f"{folder} is not a directory")
    names = (
        path.relative_to(folder).as_posix()
        for path in folder.rglob("*")
        if path.is_symlink() or not path.is_dir()
    )
    return sorted(name for name in names if name not in (CHECKSUMS, f"{CHECKSUMS}.sig"))


def write_index(repository: Path) -> None:
    """Turn a directory of packages into a flat apt repository (sources.list(5))."""
    stanzas = []
    for downloaded in sorted(repository.glob("*.deb")):
        file = downloaded.rename(repository / _portable(downloaded.name))
        control = output_of(("dpkg-deb", "--field", file)).rstrip()
        stanzas.append(
            f"{control}\nFilename: ./{file.name}\nSize: {file.stat().st_size}\nSHA256: {digest_of(file)}\n"
        )
    (repository / "Packages").write_text("\n".join(stanzas), encoding="utf-8")


def _field(package: Path, name: str) -> str:
    return output_of(("dpkg-deb", "--field", package, name)).strip()


def _portable(name: str) -> str:
    return re.sub(r"%3a|[^A-Za-z0-9._+~-]", "-", name)


def digest_of(path: Path) -> str:
    """Return the SHA-256 digest of a file in hexadecimal."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
