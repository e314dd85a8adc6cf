"""Assemble the Python runtime that the Debian package bundles.

The runtime consists of Debian 12's Python interpreter and the libraries from the lock file. That interpreter
also runs on every later Debian release. The build executes no program for the target architecture, so any
machine can build the package for any architecture.
"""

import fcntl
import hashlib
import inspect
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from packaging.markers import Marker

from edgekube.install.apt import AptDownloader, debian_sources
from edgekube.install.steps import output_of
from tools.lock import Pin, read_pins

RELEASE = "bookworm"
PYTHON = "python3.11"
GLIBC_MINOR = 36
PREFIX = Path("/usr/lib/edgekube")
SITE = "lib/site-packages"
CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "edgekube-deb"
INTERPRETER = (f"{PYTHON}-minimal", f"lib{PYTHON}-minimal", f"lib{PYTHON}-stdlib")
HEADERS = (
    *(f"lib{PYTHON}-dev", "libc6", "libc6-dev", "libgcc-s1", "linux-libc-dev"),
    *("libffi8", "libffi-dev", "libyaml-dev"),
)
"""The packages that are needed for cross-compiling. They are not included in the package."""
LIBRARIES = (
    f"libc6 (>= 2.{GLIBC_MINOR})",
    "libgcc-s1",
    "libstdc++6",
    "libexpat1",
    "zlib1g",
    "libbz2-1.0",
    "liblzma5",
    "libffi8",
    "libsqlite3-0",
    "libuuid1",
    "libssl3",
)
UNUSED = (
    "test",
    "pydoc_data",
    "cgi.py",
    "cgitb.py",
    "curses",
    "dbm",
    "turtle.py",
    "sitecustomize.py",
    "EXTERNALLY-MANAGED",
    *(
        f"lib-dynload/{name}*"
        for name in ("_curses", "_dbm", "nis", "readline", "_test", "_xx", "xx", "_crypt", "_ctypes_test")
    ),
)
UNUSED_IN_LIBRARIES = ("bin", "*/tests", "**/*.c", "**/*.pyx", "**/*.pxd", "**/*.pxi", "*.dist-info/RECORD")
"""Files to delete from the installed libraries.

RECORD is deleted because stripping changes the files, and dpkg keeps its own checksums.
"""


@dataclass(frozen=True, kw_only=True)
class Architecture:
    """The build settings for one Debian architecture.

    Attributes:
        machine: The output of `uname -m`.
        triplet: The prefix of the compiler and of binutils.
        compiled: The Python libraries that have no wheel and are compiled from their locked source archives.
        private: Debian's shared libraries that the package contains instead of depending on them.
    """

    machine: str
    triplet: str
    compiled: tuple[str, ...] = ()
    private: tuple[str, ...] = ()


ARCHITECTURES = {
    "amd64": Architecture(machine="x86_64", triplet="x86_64-linux-gnu"),
    "arm64": Architecture(machine="aarch64", triplet="aarch64-linux-gnu"),
    "armhf": Architecture(
        machine="armv7l",
        triplet="arm-linux-gnueabihf",
        compiled=("cffi", "msgpack", "msgspec", "psutil", "pyyaml", "uvloop"),
        # Debian 13 widened time_t on 32-bit machines, so its libraries can have a different ABI.
        private=("libssl3", "libyaml-0-2"),
    ),
}


@dataclass(frozen=True, kw_only=True)
class DebianPackage:
    """A Debian package whose files are copied into edgekube's package.

    Attributes:
        name: The name of the binary package.
        version: Its Debian version.
        released: The date of its changelog entry, in seconds since 1970.
    """

    name: str
    version: str
    released: int


@dataclass(frozen=True, kw_only=True)
class DebianFiles:
    """The unpacked Debian packages of one architecture.

    `root` is the directory with their files. `bundled` lists the packages that edgekube's package includes.
    """

    root: Path
    bundled: tuple[DebianPackage, ...]


@contextmanager
def _locked(name: str) -> Iterator[None]:
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def cached(name: str, recipe: object, build: Callable[[Path], None]) -> Path:
    """Return a cached directory, building it first if necessary.

    Args:
        name: The name of the cache entry.
        recipe: The inputs of the build. The directory is rebuilt when their repr changes.
        build: A function that creates the directory at the given path.
    """
    folder = CACHE / f"{name}-{hashlib.sha256(repr(recipe).encode()).hexdigest()[:12]}"
    with _locked(name):
        if not folder.exists():
            with tempfile.TemporaryDirectory(dir=CACHE) as work:
                build(Path(work, "new"))
                Path(work, "new").rename(folder)
    return folder


def debian_files(name: str) -> DebianFiles:
    """Download and unpack the newest Debian 12 packages for an architecture.

    The mirror is checked on every build, so a security update is never hidden by the cache.
    """
    architecture = ARCHITECTURES[name]
    bundled = (*INTERPRETER, *architecture.private)
    apt = AptDownloader(CACHE / f"apt-{name}", name)
    with _locked(apt.state.name), tempfile.TemporaryDirectory() as work:
        apt.update(debian_sources(RELEASE, os.environ.get("DEBIAN_MIRROR", "")))
        apt.download([*bundled, *(HEADERS if architecture.compiled else ())], Path(work))
        files = sorted(Path(work).iterdir())

        def unpack(folder: Path) -> None:
            for file in files:
                output_of(("dpkg-deb", "--extract", file, folder))

        return DebianFiles(
            root=cached(f"debian-{name}", [file.name for file in files], unpack),
            bundled=tuple(each for each in map(describe_package, files) if each.name in bundled),
        )


def describe_package(file: Path) -> DebianPackage:
    """Read the name, the version and the date of a .deb file."""
    name, version = output_of(("dpkg-deb", "--show", file)).split()
    # The first member of the ar archive has the date of the changelog entry. See deb(5) and ar(5).
    with file.open("rb") as archive:
        released = int(archive.read(36)[24:])
    return DebianPackage(name=name, version=version, released=released)


def native_python() -> Path:
    """Return the path of Debian 12's Python interpreter for this machine's architecture.

    It is used to select wheels and to compile the package's bytecode.
    """
    return debian_files(output_of(("dpkg", "--print-architecture")).strip()).root / "usr/bin" / PYTHON


def locked_libraries(source: Path, architecture: Architecture) -> list[Pin]:
    """Return the locked libraries in requirements/runtime.txt that apply to an architecture.

    Their environment markers (PEP 508) are removed.
    """
    environment = {
        "platform_machine": architecture.machine,
        "python_version": PYTHON.removeprefix("python"),
        "python_full_version": f"{PYTHON.removeprefix('python')}.2",
    }
    return [
        Pin(pin.name, pin.version, "", pin.hashes)
        for pin in read_pins(source / "requirements/runtime.txt")
        if not pin.marker or Marker(pin.marker).evaluate(environment)
    ]


def compile_bytecode(folder: Path, prefix: Path, *, python: Path) -> None:
    """Compile modules to bytecode, so that a node never has to compile them or write to /usr.

    Args:
        folder: The directory with the modules. It must be below `prefix`.
        prefix: The build directory that becomes /usr/lib/edgekube.
        python: The path of Debian 12's Python interpreter for the build machine.
    """
    options = ("-q", "--invalidation-mode", "unchecked-hash", "-s", prefix, "-p", PREFIX)
    output_of((python, "-I", "-m", "compileall", *options, folder))


def runtime(name: str, source: Path, *, debian: DebianFiles, python: Path) -> Path:
    """Return a cached directory with the bundled Python interpreter and libraries.

    It contains all of /usr/lib/edgekube except edgekube's own code.

    Args:
        name: The Debian architecture.
        source: The checkout whose lock files are used.
        debian: The unpacked Debian packages of that architecture.
        python: The path of Debian 12's Python interpreter for the build machine.
    """
    architecture = ARCHITECTURES[name]
    pins = locked_libraries(source, architecture)
    compiled = [pin for pin in pins if pin.name in architecture.compiled]

    def build(prefix: Path) -> None:
        _add_interpreter(architecture, debian, prefix=prefix)
        site = prefix / SITE
        wheels = [pin for pin in pins if pin not in compiled]
        install_wheels(wheels, site, architecture=architecture, python=python)
        if compiled:
            tools = read_pins(source / "requirements/cross-build.txt")
            modules = _cross_compile(compiled, architecture, tools=tools, sysroot=debian.root, python=python)
            shutil.copytree(modules, site, dirs_exist_ok=True)
        output_of(("rm", "-rf", *(path for pattern in UNUSED_IN_LIBRARIES for path in site.glob(pattern))))
        output_of((f"{architecture.triplet}-strip", "--strip-unneeded", *site.rglob("*.so")))
        compile_bytecode(prefix / "lib", prefix, python=python)

    return cached(f"runtime-{name}", (pins, debian.bundled, Path(__file__).read_text()), build)


def _add_interpreter(architecture: Architecture, debian: DebianFiles, *, prefix: Path) -> None:
    library = prefix / "lib" / PYTHON
    shutil.copytree(
        debian.root / "usr/lib" / PYTHON,
        library,
        symlinks=True,
        ignore=shutil.ignore_patterns("__pycache__", "config-*"),
    )
    output_of(("rm", "-rf", *(path for pattern in UNUSED for path in library.glob(pattern))))
    (prefix / "bin").mkdir()
    shutil.copy(debian.root / "usr/bin" / PYTHON, prefix / "bin/python3")
    # With this file Python ignores the environment, the working directory and the system's modules.
    (prefix / "bin/python3._pth").write_text(f"../lib/{PYTHON}\n../lib/{PYTHON}/lib-dynload\n../{SITE}\n")
    (prefix / "licenses").mkdir()
    for package in debian.bundled:
        # Some packages only link to the documentation of another package from the same source.
        if (notice := debian.root / "usr/share/doc" / package.name / "copyright").exists():
            shutil.copy(notice, prefix / "licenses" / package.name)
    if architecture.private:
        for pattern in ("libssl.so.?", "libcrypto.so.?", "libyaml-0.so.?"):
            [shared] = (debian.root / "usr/lib" / architecture.triplet).glob(pattern)
            shutil.copy(shared, prefix / "lib")
        # DT_RPATH, unlike DT_RUNPATH, also applies to modules that are loaded later. See ld.so(8).
        output_of(("patchelf", "--force-rpath", "--set-rpath", "$ORIGIN/../lib", prefix / "bin/python3"))


def install_wheels(pins: Sequence[Pin], target: Path, *, architecture: Architecture, python: Path) -> None:
    """Install the wheels of the libraries in `pins` for an architecture into `target`."""
    tags = ("manylinux2014", *(f"manylinux_2_{minor}" for minor in range(GLIBC_MINOR, 16, -1)))
    options = ["--only-binary=:all:", *(f"--platform={tag}_{architecture.machine}" for tag in tags)]
    _install(pins, target, python=python, options=options)


def _install(
    pins: Sequence[Pin],
    target: Path,
    *,
    python: Path,
    options: Sequence[str] = (),
    environment: Mapping[str, str] | None = None,
) -> None:
    """Install exactly the libraries in `pins` into `target`, verifying their locked hashes."""
    pip = (sys.executable, "-m", "pip", "--python", python, "--quiet", "install", "--no-compile")
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as file:
        file.writelines(map(str, pins))
        file.flush()
        locked = ("--require-hashes", "--no-deps", "--requirement", file.name)
        output_of((*pip, *locked, *options, "--target", target), env={**os.environ, **(environment or {})})


def _cross_compile(
    pins: Sequence[Pin], architecture: Architecture, *, tools: Sequence[Pin], sysroot: Path, python: Path
) -> Path:
    """Cross-compile the Python libraries in `pins`, and return their cached directory.

    They are compiled against the headers in `sysroot`.
    """
    triplet = architecture.triplet
    builtin_headers = output_of((f"{triplet}-gcc", "-print-file-name=include")).strip()
    headers = (builtin_headers, sysroot / "usr/include" / triplet, sysroot / "usr/include")
    # Debian 13's compiler defaults to a 64-bit time_t, but the bundled interpreter has a 32-bit one.
    compiler = f"{triplet}-gcc --sysroot={sysroot} -B{sysroot}/usr/lib/{triplet} -U_TIME_BITS"
    # Even with --sysroot, the compiler prefers the headers of its own glibc, which may use symbols that
    # Debian 12 lacks.
    compiler += f" -nostdinc -I{sysroot}/usr/include/{PYTHON}"
    compiler += "".join(f" -isystem {folder}" for folder in headers)
    compiler += f" -L{sysroot}/usr/lib/{triplet} -L{sysroot}/lib/{triplet}"

    def build(target: Path) -> None:
        _install(tools, target.with_name("tools"), python=python)
        environment = {
            "PYTHONPATH": str(target.with_name("tools")),
            "CC": compiler,
            "LDSHARED": f"{compiler} -shared",
            "CFLAGS": "-O2 -DNDEBUG",
            "LIBUV_CONFIGURE_HOST": triplet,
            # pkg-config would describe this machine's libffi.
            "PKG_CONFIG": "false",
            # Without this, PyYAML silently falls back to its slow parser if compiling fails.
            "PYYAML_FORCE_LIBYAML": "1",
        }
        options = ("--no-binary=:all:", "--no-build-isolation", "--use-pep517", "--no-cache-dir")
        _install(pins, target, python=python, options=options, environment=environment)
        # The file names contain this machine's architecture, and Python on a board would ignore such files.
        for module in list(target.rglob("*.cpython-*.so")):
            module.rename(module.with_name(f"{module.name.partition('.')[0]}.so"))

    return cached(f"compiled-{triplet}", (pins, tools, inspect.getsource(_cross_compile)), build)
