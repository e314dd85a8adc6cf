"""The plan for a card in a laptop. Only its FAT partition is written, so that macOS and Windows can do it."""

import re
import shlex
from dataclasses import dataclass, field
from pathlib import Path

from edgekube.provision.bundle import CHECKSUMS
from edgekube.provision.firmware import boot_files, catalog, cloud_init
from edgekube.provision.firmware.boot_files import FIRST_BOOT_WORDS, text_of
from edgekube.provision.firmware.copying import plan_folder
from edgekube.provision.firmware.preparation import Preparation, logged, remove_empty
from edgekube.provision.firmware.text import ENCODING, value_of
from edgekube.provision.firmware.wifi import Wifi
from edgekube.provision.steps import ProvisionError, Step, UndoLog, plan_file

SETTINGS = "first-boot.env"
IMAGER_SCRIPT = "firstrun.sh"
IMAGER_HOOK = 'sh "$(dirname "$0")/edgekube/first-boot.sh"\n'


@dataclass(frozen=True, slots=True, kw_only=True)
class CardSettings:
    """What a board is to become at its first boot; the fields are the options of `edgekube board prepare`."""

    name: str = ""
    role: str = ""
    """The role to install. With "", the first boot installs the packages and starts no service."""
    server: str = ""
    token: str = field(default="", repr=False)
    insecure_join: bool = False
    ssh_keys: tuple[str, ...] = ()
    wifi: Wifi | None = None
    bundle: Path | None = None
    architecture: str = ""
    features: tuple[str, ...] | None = None
    skip: tuple[str, ...] = ()


def name_on(boot: Path) -> str:
    """Return the name that a card was prepared with; "" if none, or if it has booted since."""
    match = re.search(r"^NAME=([\w.-]+)$", text_of(boot / catalog.OWN_FOLDER / SETTINGS), re.MULTILINE)
    return match[1] if match else ""


def plan_card(boot: Path, settings: CardSettings, *, now: int) -> Preparation:
    """Return the plan; `now` (epoch seconds) is the earliest time the board will believe. Raises ProvisionError."""
    layout = catalog.layout_of(boot)
    if layout.refusal:
        raise ProvisionError(f"{boot} is {layout.name}: {layout.refusal}")
    own = _own_folder(boot)
    if lost := _flags_left_out(own, settings):
        raise ProvisionError(
            f"{boot} was prepared with {', '.join(lost)}, which it would lose; give that again, or first run --undo"
        )
    hook, words = _plan_hook(boot, settings)
    if settings.wifi:
        words = (f"{boot_files.COUNTRY}={settings.wifi.country}", *words)
    steps = plan_folder(own / "bundle", _bundle_files(boot, settings)) if settings.bundle else []
    steps += _plan_own_files(boot, settings)
    if steps:
        steps += plan_file(own / "prepared-at", f"{now}\n".encode())
    # What starts the script comes last: a card that is pulled too early boots as it did before.
    firmware = boot_files.plan_boot_files(boot, settings.features, words=words)
    return Preparation(
        logged([*steps, *hook], _undo_log(boot)) + logged(firmware, boot_files.undo_log(boot)),
        notes=_notes(boot, layout, settings=settings),
    )


def plan_card_undo(boot: Path) -> Preparation:
    """Return the plan that takes all of ours off a card; raises ProvisionError."""
    catalog.layout_of(boot)
    own = _own_folder(boot)
    steps = [*boot_files.plan_undo(boot), *_undo_log(boot).plan_undo(), *plan_folder(own / "bundle", {})]
    return Preparation([*steps, remove_empty([own])] if steps else [])


def _own_folder(boot: Path) -> Path:
    own = boot / catalog.OWN_FOLDER
    if own.is_symlink() or any(each.is_symlink() for each in (*boot.iterdir(), *own.glob("*"))):
        raise ProvisionError(f"{boot} holds symbolic links, which no boot partition can")
    return own


def _flags_left_out(own: Path, settings: CardSettings) -> list[str]:
    """Return the flags that a card which has not booted was prepared with, and that `settings` lack."""
    had = dict(re.findall(r"^(\w+)=(?!''$)(.+)$", text_of(own / SETTINGS), re.MULTILINE))
    lost = {
        "--role": had.get("ROLE", "agent") != "agent" and settings.role in {"", "agent"},
        "--server": "SERVER" in had and not settings.server,
        "--token-file": (own / "token").exists() and not settings.token,
        "--insecure-join": "INSECURE_JOIN" in had and not settings.role,
        "--ssh-key": "SSH_KEYS" in had and not settings.ssh_keys,
        "--wifi": "WIFI_COUNTRY" in had and not settings.wifi,
        "--skip": "SKIP" in had and not settings.skip,
    }
    return [flag for flag, holds in lost.items() if holds]


def _undo_log(boot: Path) -> UndoLog:
    return UndoLog(boot / catalog.OWN_FOLDER / "undo-first-boot.json", boot)


def _has_cloud_init(boot: Path) -> bool:
    return (boot / "meta-data").is_file()


def _plan_hook(boot: Path, settings: CardSettings) -> tuple[list[Step], tuple[str, ...]]:
    """Return the steps, or else the words for the kernel command line, that start first-boot.sh."""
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
            f"{file} runs {command} at the first boot; boot the card once, or remove systemd.run="
        )
    script = f"{first}\n{IMAGER_HOOK}{rest}".encode(ENCODING)
    return plan_file(boot / IMAGER_SCRIPT, script, mode=0o755, secret=True), ()


def _plan_own_files(boot: Path, settings: CardSettings) -> list[Step]:
    own = boot / catalog.OWN_FOLDER
    wifi = None if _has_cloud_init(boot) else settings.wifi
    secrets = {
        "token": settings.token and f"{settings.token}\n",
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
        own / "first-boot.sh", (catalog.data_folder() / "first-boot.sh").read_bytes(), mode=0o755
    )
    for name, text in secrets.items():
        steps += plan_file(own / name, text.encode() or None, mode=0o600, secret=True)
    lines = (f"{name}={shlex.quote(value)}\n" for name, value in variables.items())
    return steps + plan_file(own / SETTINGS, "".join(lines).encode())


def _bundle_files(boot: Path, settings: CardSettings) -> dict[str, Path | bytes]:
    """Return the bundle without other architectures: all of them do not fit on a boot partition."""
    assert settings.bundle is not None
    is_32_bit = any(boot.glob("kernel7*.img")) or any(boot.glob("vmlinuz-*-armmp*"))
    architecture = settings.architecture or ("armhf" if is_32_bit else "arm64")
    kept = {}
    for line in (settings.bundle / CHECKSUMS).read_text().splitlines(keepends=True):
        name = line.rstrip().partition("  ")[2]
        match = re.fullmatch(r"edgekube_.*_(\w+)\.deb|debs/\w+-(\w+)/.*", name)
        if not match or architecture in match.groups():
            kept[name] = line
    if not any(name.startswith("edgekube_") for name in kept):
        raise ProvisionError(
            f"--bundle {settings.bundle} has no package for {architecture}; add one, or name the card's --arch"
        )
    return {**{name: settings.bundle / name for name in kept}, CHECKSUMS: "".join(kept.values()).encode()}


def _notes(boot: Path, layout: catalog.Layout, *, settings: CardSettings) -> list[str]:
    has_bundle = settings.bundle is not None or (boot / catalog.OWN_FOLDER / "bundle").is_dir()
    notes = {
        f"{boot} is {layout.name}": True,
        "no --bundle: the first boot can set up edgekube only if the image already contains it": not has_bundle,
        "bundles hold Debian's packages only: this system needs its own apt sources for podman": has_bundle
        and not layout.bundled,
        "no --token-file: the board will not join a cluster until you run `sudo edgekube install` on it": not settings.role,
        "--insecure-join: the board will trust whichever server approves it; see edgekube board list": settings.insecure_join
        and not settings.token,
    }
    return [note for note, holds in notes.items() if holds]
