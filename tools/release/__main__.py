"""Build all files of a release into one directory. Run it with `make release`.

See docs/development/releasing.md for the files, the signing key and the version numbers.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import nullcontext
from pathlib import Path

from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

from edgekube.install.steps import ProvisionError, output_of
from tools.deb.runtime import ARCHITECTURES, PREFIX
from tools.release import repository

TOP = Path(__file__).parents[2]


def extract_sbom(package: Path) -> None:
    """Validate a package's SBOM against the CycloneDX schema, and copy it next to the package."""
    with tempfile.TemporaryDirectory() as work:
        output_of(("dpkg-deb", "--extract", package, work))
        text = Path(work, PREFIX.relative_to("/"), "sbom.cdx.json").read_text()
    if error := JsonStrictValidator(SchemaVersion.V1_6).validate_str(text):
        raise ProvisionError(f"the SBOM of {package.name} is not valid CycloneDX 1.6: {error}")
    package.with_suffix(".cdx.json").write_text(text)


def build(folder: Path, architectures: list[str], *, fingerprint: str) -> None:
    """Build and sign all release files.

    Args:
        folder: The output directory, which must not exist yet.
        architectures: The Debian architectures to build packages for.
        fingerprint: The fingerprint of the GnuPG signing key.
    """
    output_of(("env", "--chdir", TOP, sys.executable, "-m", "hatchling", "build", f"--directory={folder}"))
    shutil.copy(TOP / "requirements/runtime.txt", folder / "requirements.txt")
    for architecture in architectures:
        print(f"Building the package for {architecture}.", flush=True)
        command = (sys.executable, "-m", "tools.deb", f"--arch={architecture}", f"--output={folder}")
        if subprocess.run(command, cwd=TOP, stdout=subprocess.DEVNULL, check=False).returncode:
            raise ProvisionError(f"the package for {architecture} could not be built")
    for package in folder.glob("*.deb"):
        extract_sbom(package)
    repository.publish(folder, fingerprint)


def main() -> None:
    parser = argparse.ArgumentParser(prog="tools.release", description=__doc__)
    parser.add_argument(
        "--arch",
        action="append",
        choices=ARCHITECTURES,
        help="an architecture to build for (can be repeated, default: all)",
    )
    parser.add_argument(
        "--key", default="", help="the signing key in your GnuPG keyring (default: a local build key)"
    )
    options = parser.parse_args()
    os.umask(0o022)
    data = Path(os.environ.get("XDG_DATA_HOME") or Path.home() / ".local/share")
    home = data / "edgekube-release/gnupg"
    output = TOP / "dist/release"
    output.parent.mkdir(exist_ok=True)
    key = nullcontext(repository.fingerprint_of(options.key)) if options.key else repository.local_key(home)
    with key as fingerprint, tempfile.TemporaryDirectory(dir=output.parent) as work:
        build(Path(work, "new"), options.arch or list(ARCHITECTURES), fingerprint=fingerprint)
        if output.exists():
            output.rename(Path(work, "old"))
        Path(work, "new").rename(output)
    print("dist/release contains:", *(f"  {path.name}" for path in sorted(output.iterdir())), sep="\n")
    print(f"It is signed with the key {fingerprint}.")
    if not options.key:
        print(f"This is your local build key in {home}. To use another key, set SIGNING_KEY.")


if __name__ == "__main__":
    try:
        main()
    except ProvisionError as error:
        sys.exit(f"error: {error}")
