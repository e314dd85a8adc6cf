"""Builds and caches Debian root file systems with systemd and ssh, and offline apt repositories."""

import fcntl
import hashlib
import os
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

CACHE = Path(os.environ.get("EDGEKUBE_TEST_CACHE", "/var/cache/edgekube-tests")) / "fleet"

# Roughly the packages of Raspberry Pi OS Lite that are relevant to edgekube.
BASE = (
    *("systemd-sysv", "dbus", "udev", "kmod", "procps", "iproute2", "nftables", "openssh-server", "sudo"),
    *("python3", "python3-apt", "ca-certificates"),
)
RUNTIME = (
    *("podman", "crun", "conmon", "netavark", "mosquitto", "busybox-static", "python3-venv"),
    *("docker-registry", "xdelta3", "btrfs-progs", "rsync", "restic", "rclone", "apprise"),
)
# The packages that apt can install on a test machine.
OFFERED = (
    *RUNTIME,
    "cloud-init",
    "curl",
    "dnsmasq-base",
    "e2fsprogs",
    "etcd-server",
    "etcd-client",
    "git",
    "gpg",
    "gpgv",
    "haproxy",
    "jq",
    "make",
    "mosquitto-clients",
    "netplan.io",
    "network-manager",
    "nfs-common",
    "rsync",
    "slirp4netns",
    "systemd-resolved",
    "ufw",
    "uidmap",
    "unattended-upgrades",
)
KUBECTL_PACKAGE = {"bookworm": "kubernetes-client", "trixie": "kubectl"}

FILES = {
    "etc/apt/sources.list": "deb [trusted=yes] file:/srv/repository ./\n",
    "etc/dpkg/dpkg.cfg.d/fast": "force-unsafe-io\npath-exclude=/usr/share/locale/*\n",
    "etc/machine-id": "",  # Each machine generates its own ID at first boot.
    "etc/resolv.conf": "",
    "etc/ssh/sshd_config.d/keys.conf": "AuthorizedKeysFile .ssh/authorized_keys /etc/ssh/authorized_keys\n",
    "etc/sudoers.d/pi": "pi ALL=(ALL) NOPASSWD: ALL\n",
    "etc/systemd/system/writable-cgroups.service": """\
[Unit]
Description=Let containers make cgroups (systemd-nspawn mounts version 1 read-only)
ConditionPathIsDirectory=/sys/fs/cgroup/memory
DefaultDependencies=no
Before=sysinit.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -c 'for tree in /sys/fs/cgroup/*/; do mount -o remount,bind,rw "$tree"; done'
[Install]
WantedBy=sysinit.target
""",
}
SETUP = """
useradd --create-home --shell /bin/bash pi
systemctl --quiet enable writable-cgroups.service
systemctl --quiet mask apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer fstrim.timer
mkdir /srv/repository
"""  # noqa: E501


@dataclass(frozen=True)
class Image:
    """A Debian release (`bookworm` or `trixie`), and the packages from `OFFERED` to preinstall."""

    suite: str
    installed: tuple[str, ...] = ()

    def root(self) -> Path:
        """Return the cached root file system. Callers must copy it and never modify it."""
        base = cached(self.suite, (BASE, FILES, SETUP), self._bootstrap)
        if not self.installed:
            return base
        return cached(f"{self.suite}-with", (base.name, sorted(self.installed)), self._install)

    def repository(self) -> Path:
        """Return a flat apt repository with the `OFFERED` packages and their missing dependencies."""
        recipe = (Image(self.suite).root().name, OFFERED, KUBECTL_PACKAGE)
        return cached(f"{self.suite}-repository", recipe, self._download)

    def source(self) -> str:
        """Return a sources.list line for the Debian mirror that the host uses."""
        targets = run("apt-get", "indextargets", "--format", "$(LABEL) $(REPO_URI)", "Created-By: Packages")
        mirror = next(line.split()[1] for line in targets.splitlines() if line.startswith("Debian "))
        return f"deb {mirror} {self.suite} main"

    def _bootstrap(self, root: Path) -> None:
        unwanted = (f"--dpkgopt=path-exclude=/usr/share/{each}/*" for each in ("locale", "doc", "info"))
        options = ("--variant=minbase", f"--include={','.join(BASE)}", "--dpkgopt=force-unsafe-io", *unwanted)
        run("mmdebstrap", *options, self.suite, root, self.source())
        for name, text in FILES.items():
            (root / name).write_text(text)
        run("chroot", root, "sh", "-ec", SETUP)

    def _download(self, repository: Path) -> None:
        base = Image(self.suite).root()
        state = repository / "apt"
        (state / "lists/partial").mkdir(parents=True)
        (state / "sources.list").write_text(self.source())
        settings = {
            "Dir::State": state,
            "Dir::State::status": base / "var/lib/dpkg/status",
            "Dir::Cache": state,
            "Dir::Cache::archives": repository,
            "Dir::Etc::sourcelist": state / "sources.list",
            "Dir::Etc::sourceparts": "-",
            "Dir::Etc::trustedparts": base / "etc/apt/trusted.gpg.d",
            "Debug::NoLocking": "true",
        }
        apt = ("apt-get", "-qq", *(f"-o{key}={value}" for key, value in settings.items()))
        run(*apt, "update")
        run(
            *apt,
            "install",
            "--download-only",
            "--no-install-recommends",
            *OFFERED,
            KUBECTL_PACKAGE[self.suite],
        )
        shutil.rmtree(state)
        # apt saves the colon of an epoch as %3a, but would decode that name when it reads the file.
        for package in repository.glob("*%3a*"):
            package.rename(package.with_name(package.name.replace("%3a", "-")))
        (repository / "Packages").write_text(run("dpkg-scanpackages", ".", cwd=repository))

    def _install(self, root: Path) -> None:
        run("cp", "-a", Image(self.suite).root(), root)
        script = f"""
            mount --bind -o ro {self.repository()} srv/repository
            chroot . apt-get update
            DEBIAN_FRONTEND=noninteractive chroot . apt-get install -y --no-install-recommends {" ".join(self.installed)}
            : > etc/machine-id
        """  # noqa: E501
        run("unshare", "--mount", "--net", "--pid", "--fork", "sh", "-ec", script, cwd=root)


def cached(name: str, recipe: object, build: Callable[[Path], None]) -> Path:
    """Return a cached directory, and build it first if it does not exist.

    Concurrent callers wait for the same build.

    Args:
        name: The prefix of the directory's name.
        recipe: A value whose `repr` is the cache key.
        build: A function that creates the directory at the given path.
    """
    path = CACHE / f"{name}-{hashlib.sha256(repr(recipe).encode()).hexdigest()[:10]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with path.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            partial = path.with_suffix(".partial")
            remove(partial)
            build(partial)
            partial.rename(path)
    return path


def remove(directory: Path) -> None:
    """Remove a directory tree, except for anything that an interrupted run left mounted in it."""
    run("rm", "-rf", "--one-file-system", directory)


def run(*command: object, cwd: Path | None = None, stdin: str = "") -> str:
    """Run a command on the host, and return its stdout. On failure, raise with all of its output."""
    args = [str(word) for word in command]
    return output_of(subprocess.run(args, cwd=cwd, input=stdin, capture_output=True, text=True, check=False))


def output_of(result: "subprocess.CompletedProcess[str]") -> str:
    if result.returncode:
        raise AssertionError(f"{' '.join(result.args)}: {result.returncode}\n{result.stdout}{result.stderr}")
    return result.stdout
