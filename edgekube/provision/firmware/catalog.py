"""The data of firmware_config/: models, layouts of boot partitions, and files for the root file system."""

import re
from collections.abc import Mapping
from pathlib import Path

import msgspec

from edgekube.board.boot_folder import is_boot_folder
from edgekube.provision.steps import ProvisionError

OWN_FOLDER = "edgekube"
"""On the boot partition."""


class Model(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What the boards behind one filter of config.txt need; firmware_config/README.md explains the fields."""

    names: tuple[str, ...] = ()
    cmdline: tuple[str, ...] = ()
    kernel: str = ""
    watchdog_seconds: int = 0
    features: Mapping[str, tuple[str, ...]] = {}


class Layout(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An operating system, as its boot partition shows it."""

    name: str
    files: tuple[str, ...] = ()
    text: str = ""
    refusal: str = ""
    generated: bool = False
    """Each kernel update writes config.txt and cmdline.txt anew, from /etc/default."""
    bundled: bool = True
    """A bundle can hold the system's podman."""


class _Loader(msgspec.Struct, frozen=True):
    name: str
    files: tuple[str, ...]
    cmdline: str


class _Layouts(msgspec.Struct, frozen=True):
    layout: tuple[Layout, ...]
    loader: tuple[_Loader, ...]


def data_folder() -> Path:
    """Return firmware_config/, of the wheel or of the checkout."""
    top = Path(__file__).parents[3]
    shipped = top / "edgekube_firmware_config"
    return shipped if shipped.is_dir() else top / "firmware_config"


def models() -> dict[str, Model]:
    """Return the models by their filter in config.txt, `all` first."""
    files = sorted(data_folder().glob("models/*.toml"))
    return {file.stem: msgspec.toml.decode(file.read_bytes(), type=Model) for file in files}


def features() -> list[str]:
    """Return the names of the features that some model has."""
    return sorted({name for model in models().values() for name in model.features})


def file_tree(name: str, values: Mapping[str, object]) -> dict[Path, bytes]:
    """Return the files of a folder by their relative paths, with `values` in the places of `@NAME@`."""
    top = data_folder() / name
    texts = {file.relative_to(top): file.read_text() for file in sorted(top.rglob("*")) if file.is_file()}
    return {
        path: re.sub(r"@([A-Z]+)@", lambda m: str(values[m[1]]), text).encode()
        for path, text in texts.items()
    }


def layout_of(boot: Path) -> Layout:
    """Return the system that a boot partition belongs to; raises ProvisionError if it is not a Pi's."""
    if not boot.is_dir():
        raise ProvisionError(
            f"{boot} is no folder; put the card in, and name where its boot partition is mounted"
        )
    if not is_boot_folder(boot):
        inner = [each for each in (boot / "firmware", boot / "boot/firmware") if is_boot_folder(each)]
        if inner:
            raise ProvisionError(f"the firmware reads nothing in {boot}; name {inner[0]}")
        advice = "name the card's small FAT partition, which holds config.txt"
        if loader := describe_loader(boot):
            advice = (
                f"{loader}. Install the package on the running machine, then: sudo edgekube board prepare"
            )
        raise ProvisionError(f"{boot} is not the boot partition of a Raspberry Pi: {advice}")
    config = (boot / "config.txt").read_text("latin-1")
    return next(
        each
        for each in _layouts().layout
        if re.search(each.text, "\n" + config) and all(any(boot.glob(name)) for name in each.files)
    )


def describe_loader(folder: Path) -> str:
    """Return which other boot loader has its files in a folder or its boot/; "" if none."""
    for loader in _layouts().loader:
        if any(any(folder.glob(below + name)) for name in loader.files for below in ("", "boot/")):
            return f"the boot loader is {loader.name}, whose kernel command line is {loader.cmdline}"
    return ""


def _layouts() -> _Layouts:
    return msgspec.toml.decode((data_folder() / "layouts.toml").read_bytes(), type=_Layouts)
