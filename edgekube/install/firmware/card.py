"""Plan the preparation of an SD card that is inserted in a workstation.

Only the FAT boot partition is written, so this also works on macOS and Windows.
"""

import re
import shlex
from dataclasses import dataclass, field
from pathlib import Path

from edgekube.install.bundle import CHECKSUMS, INSTALLER, VerifiedBundle
from edgekube.install.firmware import boot_files, catalog, cloud_init
from edgekube.install.firmware.boot_config_edits import ENCODING, value_of
from edgekube.install.firmware.boot_files import FIRST_BOOT_WORDS, text_of
from edgekube.install.firmware.copying import plan_folder
from edgekube.install.firmware.preparation import Preparation, logged, remove_empty
from edgekube.install.firmware.wifi import NETWORK_MANAGER_DEFAULTS, PART, Wifi, default_files
from edgekube.install.steps import ProvisionError, Step, UndoLog, plan_file

SETTINGS = "first-boot.env"
KEYRING = "keyring.gpg"
IMAGER_SCRIPT = "firstrun.sh"
IMAGER_HOOK = 'sh "$(dirname "$0")/edgekube/first-boot.sh"\n'


@dataclass(frozen=True, slots=True, kw_only=True)
class CardSettings:
    """The settings that are written to an SD card and that the board applies at first boot.

    The fields correspond to the options of `edgekube node prepare`.
    """

    name: str = ""
    role: str = ""
    """The role to install. With "", the first boot installs the packages and starts no service."""
    server: str = ""
    proxy: str = field(default="", repr=False)
    token: str = field(default="", repr=False)
    insecure_join: bool = False
    ssh_keys: tuple[str, ...] = ()
    wifi: Wifi | None = None
    bundle: VerifiedBundle | None = None
    keyring: bytes = b""
    """The public keys with which the board verifies upgrades."""
    architecture: str = ""
    features: tuple[str, ...] | None = None
    skip: tuple[str, ...] = ()


def name_on(boot: Path) -> str:
    """Return the host name that `edgekube node prepare` wrote to an SD card.

    Return "" if the SD card has no such name or has already booted.
    """
    match = re.search(r"^NAME=([\w.-]+)$", text_of(boot / catalog.OWN_FOLDER / SETTINGS), re.MULTILINE)
    return match[1] if match else ""


def plan_card(boot: Path, settings: CardSettings, *, now: int) -> Preparation:
    """Return the steps and user notes that prepare an SD card for its first boot.

    Args:
        boot: The mount point of the boot partition.
        now: The current time in Unix seconds. The board uses it as the earliest plausible time.

    Raises:
        ProvisionError: The SD card is unsupported or full, or it was prepared before with options that
            `settings` omits.
    """
    layout = catalog.layout_of(boot)
    if layout.refusal:
        raise ProvisionError(f"cannot prepare {boot}, which is {layout.name}: {layout.refusal}")
    edgekube_dir = _own_folder(boot)
    if lost := _flags_left_out(edgekube_dir, settings):
        raise ProvisionError(
            f"{boot} was prepared with {', '.join(lost)}, and these settings would be lost. Pass "
            "these options again, or run with --undo first"
        )
    hook, words = _plan_hook(boot, settings)
    if settings.wifi:
        words = (f"{boot_files.COUNTRY}={settings.wifi.country}", *words)
    steps = plan_folder(edgekube_dir / "bundle", _bundle_files(boot, settings)) if settings.bundle else []
    steps += _plan_own_files(boot, settings)
    if steps:
        steps += plan_file(edgekube_dir / "prepared-at", f"{now}\n".encode())
    # Enable the first-boot script last, so that a card that is removed too early boots as before.
    firmware = boot_files.plan_boot_files(boot, settings.features, words=words)
    return Preparation(
        logged([*steps, *hook], _undo_log(boot)) + logged(firmware, boot_files.undo_log(boot)),
        notes=_notes(boot, layout, settings=settings),
    )


def plan_card_undo(boot: Path) -> Preparation:
    """Return the steps that remove all of edgekube's changes from an SD card.

    Raises:
        ProvisionError: `boot` is not a valid boot partition, or an undo log is damaged.
    """
    catalog.layout_of(boot)
    edgekube_dir = _own_folder(boot)
    steps = [
        *boot_files.plan_undo(boot),
        *_undo_log(boot).plan_undo(),
        *plan_folder(edgekube_dir / "bundle", {}),
    ]
    return Preparation([*steps, remove_empty([edgekube_dir])] if steps else [])


def _own_folder(boot: Path) -> Path:
    edgekube_dir = boot / catalog.OWN_FOLDER
    if edgekube_dir.is_symlink() or any(
        each.is_symlink() for each in (*boot.iterdir(), *edgekube_dir.glob("*"))
    ):
        raise ProvisionError(f"{boot} contains symbolic links, so it cannot be a boot partition")
    return edgekube_dir


def _flags_left_out(edgekube_dir: Path, settings: CardSettings) -> list[str]:
    """Return the CLI flags that the SD card was last prepared with but that `settings` omits.

    This applies only if no board has booted from the SD card since it was prepared.
    """
    previous = dict(re.findall(r"^(\w+)=(?!''$)(.+)$", text_of(edgekube_dir / SETTINGS), re.MULTILINE))
    lost = {
        "--role": previous.get("ROLE", "agent") != "agent" and settings.role in {"", "agent"},
        "--server": "SERVER" in previous and not settings.server,
        "--proxy-file": (edgekube_dir / "proxy").exists() and not settings.proxy,
        "--token-file": (edgekube_dir / "token").exists() and not settings.token,
        "--insecure-join": "INSECURE_JOIN" in previous and not settings.role,
        "--ssh-key": "SSH_KEYS" in previous and not settings.ssh_keys,
        "--wifi": "WIFI_COUNTRY" in previous and not settings.wifi,
        "--skip": "SKIP" in previous and not settings.skip,
        "EDGEKUBE_KEYRING": (edgekube_dir / KEYRING).exists() and not settings.keyring,
    }
    return [flag for flag, applies in lost.items() if applies]


def _undo_log(boot: Path) -> UndoLog:
    return UndoLog(boot / catalog.OWN_FOLDER / "undo-first-boot.json", boot)


def _has_cloud_init(boot: Path) -> bool:
    return (boot / "meta-data").is_file()


def _plan_hook(boot: Path, settings: CardSettings) -> tuple[list[Step], tuple[str, ...]]:
    """Return the steps and the kernel arguments that make the first boot run first-boot.sh."""
    if _has_cloud_init(boot):
        network = cloud_init.plan_network_config(boot, settings.wifi) if settings.wifi else []
        return [*network, *cloud_init.plan_user_data(boot, settings.name)], ()
    file = boot_files.checked_cmdline_files(boot)[0]
    command = value_of(text_of(file), "systemd.run")
    if not command or f"systemd.run={command}" in FIRST_BOOT_WORDS:
        return [], FIRST_BOOT_WORDS
    first, _, rest = text_of(boot / IMAGER_SCRIPT).replace(IMAGER_HOOK, "").partition("\n")
    if not command.endswith(f"/{IMAGER_SCRIPT}") or not first.endswith("sh"):
        raise ProvisionError(
            f"{file} already runs {command} at the first boot. Boot a board from this SD card "
            "once, or remove systemd.run= from that file"
        )
    script = f"{first}\n{IMAGER_HOOK}{rest}".encode(ENCODING)
    return plan_file(boot / IMAGER_SCRIPT, script, mode=0o755, secret=True), ()


def _plan_own_files(boot: Path, settings: CardSettings) -> list[Step]:
    edgekube_dir = boot / catalog.OWN_FOLDER
    wifi = None if _has_cloud_init(boot) else settings.wifi
    secrets = {
        "token": settings.token and f"{settings.token}\n",
        "proxy": settings.proxy,
        "wifi.nmconnection": wifi.keyfile() if wifi else "",
        "wpa_supplicant.conf": wifi.supplicant_conf() if wifi else "",
    }
    variables = {
        "NAME": settings.name,
        "ROLE": settings.role,
        "SERVER": settings.server,
        "INSECURE_JOIN": "yes" if settings.insecure_join else "",
        "SKIP": ",".join(settings.skip),
        "SSH_KEYS": "\n".join(settings.ssh_keys),
        "WIFI_COUNTRY": settings.wifi.country if settings.wifi else "",
        "CMDLINE_FILES": " ".join(
            f.relative_to(boot).as_posix() for f in boot_files.checked_cmdline_files(boot)
        ),
    }
    steps = plan_file(
        edgekube_dir / "first-boot.sh", (catalog.data_folder() / "first-boot.sh").read_bytes(), mode=0o755
    )
    for name, text in secrets.items():
        steps += plan_file(edgekube_dir / name, text.encode() or None, mode=0o600, secret=True)
    steps += plan_file(edgekube_dir / KEYRING, settings.keyring or None)
    # The first boot connects to Wi-Fi before it installs edgekube, so it needs a copy of the defaults.
    defaults = (
        default_files()[NETWORK_MANAGER_DEFAULTS] if settings.wifi and PART not in settings.skip else None
    )
    steps += plan_file(edgekube_dir / "wifi-defaults.conf", defaults)
    # With this marker of an earlier first boot, the board would skip the installation.
    steps += plan_file(edgekube_dir / "installed", None)
    lines = (f"{name}={shlex.quote(value)}\n" for name, value in variables.items())
    return steps + plan_file(edgekube_dir / SETTINGS, "".join(lines).encode())


def _bundle_files(boot: Path, settings: CardSettings) -> dict[str, Path | bytes]:
    """Return the files of the offline installation bundle for the SD card's architecture.

    The files for all architectures would not fit on the boot partition.
    """
    assert settings.bundle is not None
    is_32_bit = any(boot.glob("kernel7*.img")) or any(boot.glob("vmlinuz-*-armmp*"))
    architecture = settings.architecture or ("armhf" if is_32_bit else "arm64")
    checksum_lines = {}
    for line in settings.bundle.checksums.decode().splitlines(keepends=True):
        name = line.rstrip().partition("  ")[2]
        match = re.fullmatch(r"edgekube_.*_(\w+)\.deb|debs/\w+-(\w+)/.*", name)
        if not match or architecture in match.groups():
            checksum_lines[name] = line
    if not any(name.startswith("edgekube_") for name in checksum_lines):
        raise ProvisionError(
            f"--bundle {settings.bundle.folder} has no package for {architecture}; add a package to the "
            "bundle, or specify the SD card's architecture with --arch"
        )
    return {
        **{name: settings.bundle.folder / name for name in checksum_lines},
        # On the board, the verified script checks all other files against the verified checksums.
        INSTALLER: settings.bundle.read(INSTALLER),
        CHECKSUMS: "".join(checksum_lines.values()).encode(),
    }


def _notes(boot: Path, layout: catalog.Layout, *, settings: CardSettings) -> list[str]:
    has_bundle = settings.bundle is not None or (boot / catalog.OWN_FOLDER / "bundle").is_dir()
    notes = {
        f"{boot} is {layout.name}": True,
        "no --bundle: the first boot can set up edgekube "
        "only if the image already contains it": not has_bundle,
        (
            "offline bundles contain only Debian packages, so this operating system must install "
            "podman from its own apt sources"
        ): has_bundle and not layout.bundled,
        (
            "no EDGEKUBE_KEYRING: the board trusts no signing key, so it will refuse "
            "`edgekube node upgrade` with a package. Sign the bundle, and set the variable to your public key"
        ): has_bundle and not settings.keyring,
        "no --token-file: the board will not join a cluster "
        "until you run `sudo edgekube install` on it": not settings.role,
        "--insecure-join: the board will trust whichever server approves it; "
        "see edgekube node list": settings.insecure_join and not settings.token,
    }
    return [note for note, applies in notes.items() if applies]
