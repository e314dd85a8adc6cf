"""The package's own Python: Debian 12's interpreter, which runs on all later releases, and the libraries for it."""

import fcntl
import hashlib
import json
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from edgekube.provision.apt import AptDownloader, debian_sources
from edgekube.provision.steps import output_of

RELEASE, PYTHON, GLIBC_MINOR = "bookworm", "python3.11", 36
PREFIX = Path("/usr/lib/edgekube")
SITE = "lib/site-packages"
CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "edgekube-deb"
INTERPRETER = (f"{PYTHON}-minimal", f"lib{PYTHON}-minimal", f"lib{PYTHON}-stdlib")
LIBRARIES = (
    f"libc6 (>= 2.{GLIBC_MINOR})", "libgcc-s1", "libstdc++6", "libexpat1", "zlib1g", "libbz2-1.0", "liblzma5", "libffi8",
    "libsqlite3-0", "libuuid1", "libssl3",
)  # fmt: skip
UNUSED = (
    "test", "pydoc_data", "curses", "dbm", "turtle.py", "sitecustomize.py", "EXTERNALLY-MANAGED",
    *(f"lib-dynload/{name}*" for name in ("_curses", "_dbm", "nis", "readline", "_test", "_xx", "xx", "_crypt", "_ctypes_test")),
)  # fmt: skip


@dataclass(frozen=True)
class Architecture:
    """`debian`: distributions without a wheel → Debian's packages; `compiled`: those that Debian lacks, too."""

    machine: str
    debian: dict[str, tuple[str, ...]]
    compiled: tuple[str, ...] = ()
    private: tuple[str, ...] = ()
    """Shared libraries that the package brings along."""
    triplet: str = ""


ARCHITECTURES = {
    "amd64": Architecture("x86_64", {}),
    "arm64": Architecture("aarch64", {}),
    "armhf": Architecture(
        "armv7l",
        debian={
            "cffi": ("python3-cffi-backend",), "psutil": ("python3-psutil",), "pyyaml": ("python3-yaml",),
            "uvloop": ("python3-uvloop",),
        },
        compiled=("msgspec",),
        # Debian 13 widened time_t on 32-bit machines: its libraries of the same name have another ABI.
        private=("libssl3", "libuv1", "libyaml-0-2"),
        triplet="arm-linux-gnueabihf",
    ),
}  # fmt: skip


def cached(name: str, recipe: object, build: Callable[[Path], None]) -> Path:
    """Return the folder that `build` fills, anew for each recipe and each week: security updates must get in."""
    key = repr((recipe, Path(__file__).read_text(), time.strftime("%G-%V")))
    folder = CACHE / f"{name}-{hashlib.sha256(key.encode()).hexdigest()[:12]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            with tempfile.TemporaryDirectory(dir=CACHE) as work:
                build(Path(work, "new"))
                Path(work, "new").rename(folder)
    return folder


def debian_files(name: str) -> Path:
    """Return a folder with the unpacked Debian packages for an architecture."""
    architecture = ARCHITECTURES[name]
    packages = [
        *INTERPRETER,
        *architecture.private,
        *(each for row in architecture.debian.values() for each in row),
    ]

    def build(folder: Path) -> None:
        apt = AptDownloader(folder.with_name("apt"), name)
        apt.update(debian_sources(RELEASE, os.environ.get("DEBIAN_MIRROR", "")))
        apt.download(
            [*packages, *([f"lib{PYTHON}-dev"] if architecture.compiled else [])], apt.state / "debs"
        )
        for package in (apt.state / "debs").iterdir():
            output_of(("dpkg-deb", "--extract", package, folder))

    return cached(f"debian-{name}", packages, build)


def native_python() -> Path:
    """Return the same interpreter for this machine: it resolves requirements and writes bytecode as the package's would."""
    return debian_files(output_of(("dpkg", "--print-architecture")).strip()) / "usr/bin" / PYTHON


def pip(*words: str | Path) -> str:
    return output_of((sys.executable, "-m", "pip", "--python", native_python(), "--quiet", *words))


def compile_bytecode(prefix: Path, part: str) -> None:
    """Write bytecode that is valid whatever the files' dates: boards then never compile, and never write to /usr."""
    options = ("-q", "--invalidation-mode", "unchecked-hash", "-s", prefix, "-p", PREFIX)
    output_of((native_python(), "-I", "-m", "compileall", *options, prefix / part))


def runtime(name: str, requirements: Sequence[str]) -> Path:
    """Return a folder with all of /usr/lib/edgekube except edgekube itself."""
    architecture = ARCHITECTURES[name]

    def build(prefix: Path) -> None:
        debian = debian_files(name)
        _add_interpreter(debian, prefix)
        _add_libraries(architecture, _resolve(architecture, requirements), debian, prefix)
        for file in debian.glob("usr/share/doc/*/copyright"):
            (prefix / "licenses").mkdir(exist_ok=True)
            shutil.copy(file, prefix / "licenses" / file.parent.name)
        compile_bytecode(prefix, "lib")

    return cached(f"runtime-{name}", requirements, build)


def _add_interpreter(debian: Path, prefix: Path) -> None:
    library = prefix / "lib" / PYTHON
    shutil.copytree(
        debian / "usr/lib" / PYTHON,
        library,
        symlinks=True,
        ignore=shutil.ignore_patterns("__pycache__", "config-*"),
    )
    output_of(("rm", "-rf", *(path for pattern in UNUSED for path in library.glob(pattern))))
    (prefix / "bin").mkdir()
    shutil.copy(debian / "usr/bin" / PYTHON, prefix / "bin/python3")
    # With this file Python ignores the environment, the working directory and the system's modules.
    (prefix / "bin/python3._pth").write_text(f"../lib/{PYTHON}\n../lib/{PYTHON}/lib-dynload\n../{SITE}\n")


def _resolve(architecture: Architecture, requirements: Sequence[str]) -> dict[str, str]:
    """Return name → version of all that the requirements need."""
    wanted = []
    for requirement in map(Requirement, requirements):
        if requirement.marker is None or requirement.marker.evaluate(
            {"platform_machine": architecture.machine}
        ):
            requirement.marker = None
            wanted.append(str(requirement))
    report = json.loads(pip("install", "--dry-run", "--ignore-installed", "--report", "-", *wanted))
    return {
        canonicalize_name(each["metadata"]["name"]): each["metadata"]["version"] for each in report["install"]
    }


def _add_libraries(architecture: Architecture, versions: dict[str, str], debian: Path, prefix: Path) -> None:
    site = prefix / SITE
    tags = ("manylinux2014", *(f"manylinux_2_{minor}" for minor in range(GLIBC_MINOR, 16, -1)))
    platforms = [f"--platform={tag}_{architecture.machine}" for tag in tags]
    wheels = [
        f"{name}=={version}"
        for name, version in versions.items()
        if name not in (*architecture.debian, *architecture.compiled)
    ]
    pip("install", "--no-deps", "--no-compile", "--only-binary=:all:", *platforms, "--target", site, *wheels)
    shutil.rmtree(site / "bin", ignore_errors=True)
    if architecture.debian:
        shutil.copytree(debian / "usr/lib/python3/dist-packages", site, dirs_exist_ok=True)
    for name in architecture.compiled:
        _cross_compile(f"{name}=={versions[name]}", architecture.triplet, debian, site)
    if architecture.private:
        for library in debian.glob(f"usr/lib/{architecture.triplet}/lib*.so.?"):
            shutil.copy(library, prefix / "lib")
        # DT_RPATH, unlike DT_RUNPATH, holds for modules that are loaded later, too (ld.so(8)).
        output_of(("patchelf", "--force-rpath", "--set-rpath", "$ORIGIN/../lib", prefix / "bin/python3"))


def _cross_compile(requirement: str, triplet: str, debian: Path, site: Path) -> None:
    settings = {
        "CC": f"{triplet}-gcc", "SETUPTOOLS_EXT_SUFFIX": ".so",
        # Before the folder of this machine's libraries, which setuptools adds for Debian's Python.
        "LDSHARED": f"{triplet}-gcc -shared -s -L/usr/{triplet}/lib",
        "CFLAGS": f"-O2 -DNDEBUG -I{debian}/usr/include/{PYTHON} -I{debian}/usr/include",
    }  # fmt: skip
    name = requirement.partition("=")[0]
    install = (
        "install",
        "--no-deps",
        "--no-compile",
        "--no-cache-dir",
        f"--no-binary={name}",
        "--target",
        site,
    )
    output_of((sys.executable, "-m", "pip", "--quiet", *install, requirement), env=os.environ | settings)
