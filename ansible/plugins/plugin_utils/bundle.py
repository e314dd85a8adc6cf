"""Select the files that a host needs from a bundle, the output of `edgekube admin bundle` or `make dist`."""

import hashlib
import io
import re
import tarfile
from pathlib import Path

CHECKSUMS = "SHA256SUMS"


def select(folder, architecture, *, release, version=""):
    """Return the package, the dependency repository and the images for a host.

    Raises:
        ValueError: The bundle has no unique matching package, or no dependencies for the host's release.
    """
    packages = {
        file.name.split("_")[1]: file.name
        for file in folder.glob("edgekube_*_*.deb")
        if file.name.endswith(f"_{architecture}.deb")
    }
    matching = [
        each
        for each in packages
        if not version or version.lstrip("v") in {each, re.split(r"[-+]|~(?=\d)", each)[0]}
    ]
    if len(matching) != 1:
        raise ValueError(
            f"{folder}: expected one edgekube_{version or '*'}_{architecture}.deb, "
            f"found the versions {sorted(packages)}. "
            "Set airgap_dir to the output of `edgekube admin bundle`. "
            "If it has several versions, set edgekube_version."
        )
    digest, sums = checksums(folder)
    repository = f"debs/{release}-{architecture}" if (folder / "install.sh").exists() else ""
    if repository and not any(name.startswith(f"{repository}/") for name in sums):
        raise ValueError(
            f"{folder} has no {repository}. Create it with `edgekube admin bundle --release {release}`"
        )
    images = {value: str(folder / name) for name, value in sums.items() if name.startswith("images/")}
    # Another architecture can have another Debian revision.
    release_files = folder.glob(f"edgekube_{matching[0].partition('-')[0]}[-_]*.deb")
    others = {file.name for file in release_files} - set(packages.values())
    return {
        "folder": str(folder),
        "digest": digest,
        "version": matching[0],
        "package": packages[matching[0]],
        "all_packages": sorted({packages[matching[0]], *others}),
        "repository": repository,
        "images": images,
        "included": (folder / repository / "included").read_text().split() if repository else [],
    }


def checksums(folder):
    """Return the digest of the bundle's checksum file, and its checksums by relative path."""
    content = (folder / CHECKSUMS).read_bytes() if (folder / CHECKSUMS).exists() else b""
    rows = (line.split(maxsplit=1) for line in content.decode().splitlines())
    return hashlib.sha256(content).hexdigest(), {name: value for value, name in rows}


def files_to_send(bundle, installed):
    """Return the relative paths that a host needs. `installed` maps its package names to versions."""
    repository = bundle["repository"]
    if not repository:
        return [bundle["package"]]
    names = [bundle["package"], "install.sh", f"{repository}/included", f"{repository}/Packages"]
    for paragraph in Path(bundle["folder"], names[-1]).read_text(encoding="utf-8").strip().split("\n\n"):
        fields = dict(re.findall(r"^(\w+): (.*)", paragraph, re.MULTILINE))
        if installed.get(fields["Package"]) != fields["Version"]:
            names.append(f"{repository}/{Path(fields['Filename']).name}")
    return names


def write_archive(path, bundle, *, names):
    """Write a tar archive with the named files and their checksums, so that it is a valid bundle itself.

    Raises:
        ValueError: A file of a signed bundle has changed since the start of the playbook.
    """
    folder = Path(bundle["folder"])
    digest, sums = checksums(folder)
    text = "".join(f"{value}  {name}\n" for name, value in sums.items() if name in names).encode()
    with tarfile.open(path, "w", dereference=True) as archive:
        for name in names:
            archive.add(folder / name, name, recursive=False, filter=_read_only)
        entry = tarfile.TarInfo(CHECKSUMS)
        entry.size = len(text)
        archive.addfile(entry, io.BytesIO(text))
    if not bundle.get("keyring"):
        return
    if digest != bundle["digest"]:
        raise ValueError(f"{folder / CHECKSUMS} has changed since its signature was checked")
    with tarfile.open(path) as archive:
        for name in names:
            file = archive.extractfile(name)
            if file is None or hashlib.sha256(file.read()).hexdigest() != sums.get(name):
                raise ValueError(f"{folder / name} has changed since its signature was checked")


def _read_only(entry):
    """Replace a file's mode, which no signature covers, so that the host's users cannot change the file."""
    entry.mode = 0o644
    return entry
