"""Boots Debian machines with systemd and ssh as systemd-nspawn containers on an isolated LAN.

The machines share the host's kernel and clock, and are not allowed to change either.
"""

import fcntl
import json
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from edgekube.lab import link_setup, power
from edgekube.lab.disk import Disk
from tests.support import cluster_logs
from tests.support.machines import cgroups
from tests.support.machines.images import CACHE, Image, output_of, remove, run
from tests.support.paths import REPO_ROOT

NETWORK = "10.60.0"
LAPTOP = f"{NETWORK}.254"
# All remote sites use the same private addresses, as the routers of one vendor do.
SITE_ROUTER = "192.168.8.1"
SITE_ADDRESS = "192.168.8.2"
PORT_FORWARDING = f"""
add chain inet nat forwarding {{ type nat hook prerouting priority -100; }}
add rule inet nat forwarding iifname wan tcp dport 22 dnat ip to {SITE_ADDRESS}
insert rule inet nat arriving ct status dnat accept
"""
NAMESPACES = Path("/run/netns")
BOOT_ID = "/proc/sys/kernel/random/boot_id"
# The exit code of systemd-nspawn when the machine requested a reboot.
REBOOT_EXIT_CODE = 133
# The default user of Raspberry Pi OS, and the password that `Machine.require_sudo_password` sets.
USER = "pi"
PASSWORD = "correct horse's $taple"
PASSWORD_PROMPT = re.compile(rb"(\[sudo\] password for \S+|BECOME password|sudo password): $")
NSPAWN = (
    *("--quiet", "--boot", "--register=no", "--keep-unit", "--console=read-only", "--link-journal=no"),
    *("--resolv-conf=off", "--timezone=off", "--setenv=SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1"),
    *("--capability=all", "--drop-capability=CAP_SYS_TIME,CAP_SYS_MODULE,CAP_SYS_RAWIO,CAP_WAKE_ALARM"),
    "--system-call-filter=@keyring bpf pidfd_getfd adjtimex clock_adjtime",
    *("--bind=/dev/net/tun", "--bind=/dev/fuse"),
)
# Labs and protected volumes need loop devices, which systemd-nspawn does not create.
LOOP_DEVICES = "c /dev/loop-control 0600 - - - 10:237\n" + "".join(
    f"b /dev/loop{number} 0600 - - - 7:{number}\n" for number in range(64)
)
SSH_CONFIG = """\
User root
IdentityFile {key}
IdentitiesOnly yes
BatchMode yes
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
KexAlgorithms curve25519-sha256
ConnectTimeout 10
ServerAliveInterval 10
LogLevel ERROR
"""
# The kinds of state that a program can leave behind. Each command prints one line per item.
LISTS = {
    "files": "find / /run -xdev | grep -Ev '^(/tmp|/var/tmp|/run/systemd|/var/log/journal)/'",
    "units": (
        "systemctl list-unit-files --no-legend; "
        "systemctl list-units --no-legend --plain -t service,slice,scope,socket | cut -d' ' -f1"
    ),
    "rules": "nft --stateless list ruleset; ip rule; ip route",
    "mounts": "findmnt -rno TARGET,FSTYPE",
    "links": "ls /sys/class/net; ip netns; ip -o -4 address | awk '{print $2, $4}'",
    "cgroups": "find /sys/fs/cgroup -type d -not -path '*/system.slice*' -not -name '*.mount'",
    "users": "cut -d: -f1 /etc/passwd /etc/group",
    "packages": "dpkg-query -W | cut -f1",
}


@dataclass(frozen=True)
class Lan:
    """An isolated LAN, which is a bridge named `lan` in its own network namespace.

    That namespace also serves as the user's laptop. LANs with different names share nothing.
    """

    name: str

    @property
    def directory(self) -> Path:
        return CACHE / "lans" / self.name

    @property
    def namespace(self) -> str:
        return f"fleet-{self.name}"

    @property
    def ssh_config(self) -> Path:
        return self.directory / "ssh_config"

    @property
    def machines(self) -> list["Machine"]:
        return [Machine(self, path.name) for path in sorted(self.directory.glob("machines/*"))]

    def __enter__(self) -> Self:
        self.destroy()
        self.ensure()
        return self

    def __exit__(self, *_: object) -> None:
        self.destroy()

    def ensure(self) -> None:
        """Create the LAN if it does not exist."""
        # These are the logs of the laptop's server and the consoles of all machines.
        cluster_logs.CHECK.follow(self.directory / "*.log")
        cluster_logs.CHECK.follow(self.directory / "machines/*/console.log")
        if not self.ssh_config.exists():
            self.directory.mkdir(parents=True, mode=0o700)
            run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.directory / "key")
            self.ssh_config.write_text(SSH_CONFIG.format(key=self.directory / "key"))
        if not (NAMESPACES / self.namespace).exists():
            run("ip", "netns", "add", self.namespace)
            ip(self.namespace, f"link add lan address {mac(254)} up type bridge mcast_snooping 0")
            ip(self.namespace, f"address add {LAPTOP}/24 dev lan", "link set lo up")

    def destroy(self) -> None:
        for machine in self.machines:
            machine.destroy()
        if (NAMESPACES / self.namespace).exists():
            run("ip", "netns", "delete", self.namespace)
        cluster_logs.CHECK.collect()
        remove(self.directory)

    def create(
        self,
        name: str,
        image: Image,
        *,
        host: int,
        binds: Mapping[str, Path] | None = None,
        read_only: Mapping[str, Path] | None = None,
        cmdline: str | None = None,
        gateway: bool = True,
        repository: bool = True,
        unified: bool = False,
        site: int = 0,
        dhcp: bool = False,
        slow_card: bool = False,
    ) -> "Machine":
        """Create a machine, but do not power it on.

        Args:
            name: The hostname.
            image: The image of its root file system.
            host: The last octet of its address in 10.60.0.0/24.
            binds: Writable bind mounts, as a map from paths on the machine to paths on the host.
            read_only: Read-only bind mounts, in the same format.
            cmdline: The content of its /proc/cmdline.
            gateway: Whether it has a default route. The route ends at the laptop.
            repository: Whether it has the offline apt repository.
            unified: Whether to use cgroup v2 even on a cgroup v1 host. In that case it cannot run pods.
            site: If it is not 0, the machine is at a remote site behind its own NAT router. The router takes
                the machine's address on the LAN, and lets no connection in. The machine has SITE_ADDRESS.
            dhcp: Whether its interface starts without an address, so that a network manager configures it.
            slow_card: Whether its disk has the speed of an SD card.
        """
        machine = Machine(self, name)
        machine.directory.mkdir(parents=True)
        machine.disk.mount()
        run("cp", "--archive", "--no-target-directory", image.root(), machine.path("/"))
        machine.put(self.directory / "key.pub", "/etc/ssh/authorized_keys")
        machine.path("/etc/hostname").write_text(f"{name}\n")
        machine.path("/etc/hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {name}\n")
        read_only = dict(read_only or {})
        if repository:
            read_only["/srv/repository"] = image.repository()
            shutil.copy(image.repository() / "Packages", machine.path("/srv/repository"))
        else:
            machine.path("/etc/apt/sources.list").write_text("")
        run("chroot", machine.path("/"), "apt-get", "update")
        if cmdline is not None:
            machine.cmdline.write_text(f"{cmdline}\n")
            read_only["/run/cmdline"] = machine.cmdline
            machine.path("/etc/fstab").write_text("/run/cmdline /proc/cmdline none bind 0 0\n")
        mounts = [f"--bind={host_path}:{machine_path}" for machine_path, host_path in (binds or {}).items()]
        mounts += [f"--bind-ro={host_path}:{machine_path}" for machine_path, host_path in read_only.items()]
        settings = {
            "host": host,
            "mounts": mounts,
            "gateway": gateway,
            "unified": unified,
            "site": site,
            "dhcp": dhcp,
            "slow_card": slow_card,
        }
        (machine.directory / "settings.json").write_text(json.dumps(settings))
        return machine

    def command(self, args: Sequence[object]) -> list[str]:
        """Return a command line that runs `args` on the laptop."""
        return ["nsenter", f"--net={NAMESPACES / self.namespace}", *map(str, args)]

    def attempt(
        self, args: Sequence[object], *, stdin: str = "", timeout: float = 600, **options: Any
    ) -> "subprocess.CompletedProcess[str]":
        """Run a command on the laptop without checking its exit code. `options` go to `subprocess.run`."""
        options.update(input=stdin, timeout=timeout, capture_output=True, errors="replace")
        return subprocess.run(self.command(args), check=False, **options)

    def run(self, args: Sequence[object], **options: Any) -> str:
        return output_of(self.attempt(args, **options))


@dataclass(frozen=True)
class Machine:
    """A machine on a LAN. All of its state is on disk, so any process can operate it."""

    lan: Lan
    name: str

    @property
    def directory(self) -> Path:
        return self.lan.directory / "machines" / self.name

    @property
    def namespace(self) -> str:
        """The name of the machine's network namespace and cgroups."""
        return f"{self.lan.namespace}.{self.name}"

    @property
    def settings(self) -> dict[str, Any]:
        return json.loads((self.directory / "settings.json").read_text())

    @property
    def address(self) -> str:
        """The address on the LAN. At a remote site, it belongs to the machine's router.

        A machine that uses DHCP does not have this address.
        """
        return f"{NETWORK}.{self.settings['host']}"

    @property
    def router(self) -> str:
        """The network namespace of the NAT router, which exists only for a machine at a remote site."""
        return f"{self.namespace}.router"

    @property
    def cmdline(self) -> Path:
        """The file that the machine sees as /proc/cmdline, if it was created with one."""
        return self.directory / "cmdline"

    @property
    def disk(self) -> Disk:
        """The root file system, which is mounted on the host until the machine is destroyed."""
        return Disk(image=self.directory / "root.img", folder=self.directory / "root")

    def path(self, name: str) -> Path:
        """Return the host path of a file on the machine's disk."""
        return self.disk.folder / name.lstrip("/")

    def put(self, file: Path, name: str) -> None:
        self.path(name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, self.path(name))

    def attempt(self, script: str, **options: Any) -> "subprocess.CompletedProcess[str]":
        """Run a shell command as root over ssh, without checking its exit code."""
        return self.lan.attempt(self._ssh(script), **options)

    def _ssh(self, script: str, *flags: str) -> list[object]:
        """Return an ssh command line. For a remote site, it connects from the router, inside the site."""
        ssh = ["ssh", "-F", self.lan.ssh_config, *flags]
        if self.settings["dhcp"]:
            # Like a console, this works whichever address the machine has.
            return ["nsenter", f"--net={NAMESPACES / self.namespace}", *ssh, "127.0.0.1", script]
        if self.settings["site"]:
            return ["nsenter", f"--net={NAMESPACES / self.router}", *ssh, SITE_ADDRESS, script]
        return [*ssh, self.address, script]

    def forward_ssh_port(self, *, enabled: bool) -> None:
        """Add or remove a port forwarding on the router, with which the laptop reaches `address` on port 22.

        Call this after the machine has been powered on for the first time.
        """
        rules = "flush ruleset\n" + link_setup.NAT + (PORT_FORWARDING if enabled else "")
        run("nsenter", f"--net={NAMESPACES / self.router}", "nft", "-f", "-", stdin=rules)

    def set_carrier(self, *, enabled: bool) -> None:
        """Switch the machine's port of the LAN on or off, while the machine is powered on."""
        ip(self.lan.namespace, f"link set port{self.settings['host']} {'up' if enabled else 'down'}")

    def run(self, script: str, **options: Any) -> str:
        return output_of(self.attempt(script, **options))

    def add_loop_devices(self) -> None:
        """Let the machine use the host's loop devices. Call this before the first boot."""
        self.path("/etc/tmpfiles.d/loop.conf").write_text(LOOP_DEVICES)

    def sync_installed_packages(self) -> None:
        """Make dpkg sync its files, as on a real board. Test machines normally skip that to save time."""
        for file in self.path("/etc/dpkg/dpkg.cfg.d").iterdir():
            file.write_text(file.read_text().replace("force-unsafe-io\n", ""))

    def require_sudo_password(self) -> None:
        """Make sudo ask USER for PASSWORD, as current Raspberry Pi OS does.

        Call this before the first boot.
        """
        self.path("/etc/sudoers.d/pi").write_text(f"{USER} ALL=(ALL) ALL\n")
        run("chroot", self.path("/"), "chpasswd", stdin=f"{USER}:{PASSWORD}\n")

    def copy_clone(self) -> str:
        """Copy this checkout into USER's home directory, and return its path on the machine."""
        clone = f"/home/{USER}/edgekube"
        self.path(clone).mkdir()
        copy = f"git ls-files -zco --exclude-standard | tar --null -T - -c | tar -x -C {self.path(clone)}"
        run("sh", "-c", copy, cwd=REPO_ROOT)
        return clone

    def attempt_in_terminal(
        self, script: str, *, timeout: int = 900, respond: Callable[[str], str] = lambda _screen: ""
    ) -> "subprocess.CompletedProcess[str]":
        """Run a Bash script as USER in a terminal, and type PASSWORD at each password prompt.

        The script stops at the first command that fails. The result's `stdout` is all that the terminal
        showed. After each piece of output, `respond` receives everything shown so far and returns the keys to
        type.
        """
        ssh = self._ssh(f"TERM=dumb bash -lec {shlex.quote(script)}", "-tt", "-l", USER)
        command = self.lan.command(["timeout", timeout, *ssh])
        screen = bytearray()
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, bufsize=0
        ) as process:
            while chunk := process.stdout.read(65536):
                screen += chunk
                if PASSWORD_PROMPT.search(screen[-100:]):
                    process.stdin.write(f"{PASSWORD}\n".encode())
                elif keys := respond(screen.decode(errors="replace").replace("\r", "")):
                    process.stdin.write(keys.encode())
        text = screen.decode(errors="replace").replace("\r", "")
        return subprocess.CompletedProcess([script], process.returncode, text, "")

    def run_in_terminal(self, script: str, **options: Any) -> str:
        return output_of(self.attempt_in_terminal(script, **options))

    def wait_until(self, script: str, *, seconds: float = 180) -> str:
        """Repeat a shell command until it succeeds, and return its output."""
        deadline = time.monotonic() + seconds
        while (result := self.attempt(script)).returncode and time.monotonic() < deadline:
            time.sleep(0.5)
        if result.returncode == 255:
            result.stderr += (self.directory / "console.log").read_text(errors="replace")[-3000:]
        return output_of(result)

    def wait_for_ssh(self) -> None:
        self.wait_until("test ! -e /run/nologin")

    def journal(self, unit: str = "edgekube*", *, lines: int = 60) -> str:
        return self.attempt(f"journalctl --no-pager -n {lines} -u '{unit}'").stdout

    def state(self) -> dict[str, set[str]]:
        """Return the machine's files, units, network rules, mounts, links, cgroups, users and packages."""
        parts = self.run("; echo ===; ".join(LISTS.values())).split("===\n")
        lines = ({" ".join(line.split()) for line in part.splitlines()} for part in parts)
        return dict(zip(LISTS, lines, strict=True))

    def is_on(self) -> bool:
        with (self.directory / "power.lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def start(self) -> None:
        self.power_on()
        self.wait_for_ssh()

    def power_on(self) -> None:
        if self.is_on():
            return
        self.disk.mount()
        self.disk.sync()
        if self.settings["site"] and not (NAMESPACES / self.router).exists():
            self._create_router()
        (self.directory / "powered").touch()
        command = [
            "setsid",
            "--fork",
            sys.executable,
            "-m",
            "tests.support.machines",
            self.lan.name,
            "supervise",
            self.name,
        ]
        with (
            (self.directory / "power.lock").open() as lock,
            (self.directory / "console.log").open("a") as log,
        ):
            # The supervisor inherits the lock and holds it until it exits.
            fcntl.flock(lock, fcntl.LOCK_EX)
            subprocess.run(command, cwd=REPO_ROOT, stdin=lock, stdout=log, stderr=log, check=True)

    def power_off(self) -> None:
        """Cut the power. Unsynced writes to the root file system are lost, but not those to `binds`."""
        (self.directory / "powered").unlink(missing_ok=True)
        if self.is_on():
            power.cut_power(self.disk, lambda: cgroups.processes(self.namespace), disconnect=self._unplug)
        self._kill()

    def reboot(self) -> None:
        before = self.run(f"cat {BOOT_ID}").strip()
        self.attempt("systemctl reboot")
        self.wait_until(f"! grep -q {before} {BOOT_ID}", seconds=300)

    def destroy(self) -> None:
        # A power cut saves the time that the kernel would need to write the disk.
        self.power_off()
        if (NAMESPACES / self.router).exists():
            ip(self.router, "link delete wan")
            run("ip", "netns", "delete", self.router)
        self.disk.delete()
        cluster_logs.CHECK.collect()
        remove(self.directory)

    def supervise(self) -> None:
        """Run the machine until it powers off.

        Each boot gets a new network namespace and new cgroups, as it would with a newly booted kernel.
        """
        unified = self.settings["unified"] or cgroups.is_unified()
        command = [
            *("env", f"SYSTEMD_NSPAWN_UNIFIED_HIERARCHY={unified:d}", "SYSTEMD_NSPAWN_LOCK=0"),
            *("SYSTEMD_NSPAWN_API_VFS_WRITABLE=network", "systemd-nspawn", *NSPAWN, *self.settings["mounts"]),
            *(f"--machine={self.namespace}", f"--hostname={self.name}", f"--directory={self.path('/')}"),
            f"--network-namespace-path={NAMESPACES / self.namespace}",
            # The log check reads the console, which survives a power cut and does not need ssh.
            "systemd.journald.forward_to_console=1",
        ]
        code = REBOOT_EXIT_CODE
        self._release()
        while code == REBOOT_EXIT_CODE and (self.directory / "powered").exists():
            self._plug()
            is_slow = self.settings["slow_card"]
            with cgroups.slow_card(self.namespace, self.disk) if is_slow else nullcontext():
                code = subprocess.call(
                    command, stdin=subprocess.DEVNULL, preexec_fn=lambda: cgroups.enter(self.namespace)
                )
            self._release()

    def _kill(self) -> None:
        while self.is_on():
            cgroups.remove(self.namespace)
            time.sleep(0.05)
        self._release()

    def _create_router(self) -> None:
        run("ip", "netns", "add", self.router)
        self._connect_to_lan(self.router, "wan")
        run(
            "nsenter",
            f"--net={NAMESPACES / self.router}",
            "sh",
            "-c",
            "echo 1 >/proc/sys/net/ipv4/ip_forward",
        )
        self.forward_ssh_port(enabled=False)

    def _connect_to_lan(self, namespace: str, interface: str) -> None:
        host = self.settings["host"]
        peer = f"peer name {interface} address {mac(host)} netns {namespace}"
        ip(self.lan.namespace, f"link add port{host} master lan up type veth {peer}")
        if self.settings["dhcp"]:
            return
        ip(namespace, f"address add {self.address}/24 brd + dev {interface}", f"link set {interface} up")
        if self.settings["gateway"]:
            ip(namespace, f"route add default via {LAPTOP}")

    def _plug(self) -> None:
        run("ip", "netns", "add", self.namespace)
        if not self.settings["site"]:
            self._connect_to_lan(self.namespace, "eth0")
            return
        peer = f"peer name eth0 address {mac(self.settings['host'])} netns {self.namespace}"
        ip(self.router, f"link add lan up type veth {peer}", f"address add {SITE_ROUTER}/24 dev lan")
        ip(self.namespace, f"address add {SITE_ADDRESS}/24 brd + dev eth0", "link set eth0 up")
        ip(self.namespace, f"route add default via {SITE_ROUTER}")

    def _unplug(self) -> None:
        subprocess.run(
            ["ip", "-n", self.namespace, "link", "delete", "eth0"], capture_output=True, check=False
        )

    def _release(self) -> None:
        cgroups.remove(self.namespace)
        if (NAMESPACES / self.namespace).exists():
            self._unplug()
            run("ip", "netns", "delete", self.namespace)
        remove(Path("/run/systemd/nspawn/propagate", self.namespace))


def mac(host: int) -> str:
    return f"02:00:0a:3c:00:{host:02x}"


def ip(namespace: str, *commands: str) -> None:
    run("ip", "-n", namespace, "-batch", "-", stdin="\n".join(commands) + "\n")
