"""Download Debian packages for any release and architecture, without changing this machine's apt state."""

import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from edgekube.install.steps import ProvisionError, output_of

KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
SUITES = {"Debian": "{}", "Debian-Security": "{}-security"}
"""Maps the label of a Debian archive to the format of its suite name."""
OFFICIAL_MIRRORS = {
    "Debian": "http://ftp.debian.org/debian",
    "Debian-Security": "http://security.debian.org/debian-security",
}
_CONFIGURATION = """\
#clear APT::Update;
#clear APT::Architectures;
#clear Acquire::IndexTargets::deb::DEP-11;
APT::Architecture "{architecture}";
APT::Architectures {{ "{architecture}"; }};
APT::Install-Recommends "false";
Acquire::Languages "none";
Acquire::Retries "3";
Debug::NoLocking "true";
Dir::State "{state}";
Dir::State::status "{state}/status";
Dir::Cache "{state}";
Dir::Cache::pkgcache "pkgcache.bin";
Dir::Etc::sourcelist "{state}/sources.list";
Dir::Etc::sourceparts "-";
"""


def debian_sources(release: str, mirror: str = "") -> str:
    """Return a sources.list(5) for a Debian release.

    Args:
        release: The code name, such as `bookworm`.
        mirror: The URL of the only mirror to use, without security updates. By default, this machine's Debian
            mirrors are used. A machine that has none, such as one with Ubuntu, uses Debian's official
            mirrors.

    Raises:
        ProvisionError: apt or Debian's archive keys are not installed.
    """
    if shutil.which("apt-get") is None or not KEYRING.exists():
        raise ProvisionError(
            "downloading Debian packages requires apt and debian-archive-keyring. Run this command "
            "on Debian, Ubuntu or Raspberry Pi OS"
        )
    mirrors = {"Debian": mirror}
    if not mirror:
        targets = output_of(("apt-get", "indextargets", "--format", "$(LABEL)|$(REPO_URI)"))
        mirrors = {label: uri for label, _, uri in (line.partition("|") for line in targets.splitlines())}
    if "Debian" not in mirrors:
        mirrors = OFFICIAL_MIRRORS
    return "".join(
        f"deb [signed-by={KEYRING}] {mirrors[label]} {suite.format(release)} main\n"
        for label, suite in SUITES.items()
        if label in mirrors
    )


@dataclass(frozen=True, slots=True)
class AptDownloader:
    """Runs apt as if no package were installed, with its package lists in the directory `state`.

    All methods may raise ProvisionError.
    """

    state: Path
    architecture: str

    def update(self, sources: str) -> None:
        """Fetch the package lists for a sources.list, and verify their signatures."""
        (self.state / "lists/partial").mkdir(parents=True, exist_ok=True)
        (self.state / "status").touch()
        (self.state / "sources.list").write_text(sources)
        settings = _CONFIGURATION.format(architecture=self.architecture, state=self.state.absolute())
        (self.state / "apt.conf").write_text(settings)
        output_of((*self._apt_get(), "update", "--error-on=any"))

    def download(self, packages: Sequence[str], folder: Path) -> None:
        """Download packages into a directory, without their dependencies."""
        folder.mkdir(parents=True, exist_ok=True)
        output_of(("env", "--chdir", folder, *self._apt_get(), "download", *packages))

    def satisfy(self, depends: str, folder: Path) -> None:
        """Download the packages that a `Depends` field lists, and their dependencies, into a directory."""
        (folder / "partial").mkdir(parents=True, exist_ok=True)
        archives = f"-oDir::Cache::archives={folder.absolute()}"
        output_of((*self._apt_get(), archives, "satisfy", "--download-only", depends))
        shutil.rmtree(folder / "partial")

    def _apt_get(self) -> tuple[str, ...]:
        return "apt-get", "-qq", "--config-file", str(self.state.absolute() / "apt.conf")
