"""Load the data in firmware_config/.

It describes board models, boot partition layouts and files for the root file system.
"""

import re
from collections.abc import Mapping
from pathlib import Path

import msgspec

from edgekube.host.board.boot_folder import is_boot_folder
from edgekube.install.steps import ProvisionError

OWN_FOLDER = "edgekube"
"""The name of edgekube's directory on the boot partition."""


class Model(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The boot settings for the boards that match one conditional filter in config.txt.

    An example of a filter is `[pi4]`. firmware_config/README.md explains the fields.
    """

    names: tuple[str, ...] = ()
    cmdline: tuple[str, ...] = ()
    kernel: str = ""
    watchdog_seconds: int = 0
    features: Mapping[str, tuple[str, ...]] = {}


class Layout(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An operating system, and how to recognize it by its boot partition."""

    name: str
    files: tuple[str, ...] = ()
    text: str = ""
    refusal: str = ""
    generated: bool = False
    """Whether each kernel update regenerates config.txt and cmdline.txt from /etc/default."""
    bundled: bool = True
    """Whether a bundle can provide Podman for this system."""


class _Loader(msgspec.Struct, frozen=True):
    name: str
    files: tuple[str, ...]
    cmdline: str


class _Layouts(msgspec.Struct, frozen=True):
    layout: tuple[Layout, ...]
    loader: tuple[_Loader, ...]


def data_folder() -> Path:
    """Return the path of firmware_config/, either in the installed wheel or in the checkout."""
    top = Path(__file__).parents[3]
    shipped = top / "edgekube_firmware_config"
    return shipped if shipped.is_dir() else top / "firmware_config"


def models() -> dict[str, Model]:
    """Return the board models, keyed by their conditional filter in config.txt, such as `pi4`.

    The entry `all`, which applies to every model, comes first.
    """
    files = sorted(data_folder().glob("models/*.toml"))
    return {file.stem: msgspec.toml.decode(file.read_bytes(), type=Model) for file in files}


def features() -> list[str]:
    """Return the sorted names of all hardware features that at least one model supports."""
    return sorted({name for model in models().values() for name in model.features})


def file_tree(name: str, values: Mapping[str, object]) -> dict[Path, bytes]:
    """Return the files of a template directory, with each `@NAME@` replaced from `values`.

    The result is keyed by relative path.
    """
    top = data_folder() / name
    texts = {file.relative_to(top): file.read_text() for file in sorted(top.rglob("*")) if file.is_file()}
    return {
        path: re.sub(r"@([A-Z]+)@", lambda m: str(values[m[1]]), text).encode()
        for path, text in texts.items()
    }


def layout_of(boot: Path) -> Layout:
    """Identify the operating system on a boot partition.

    Raises:
        ProvisionError: `boot` is not the boot partition of a Raspberry Pi.
    """
    if not boot.is_dir():
        raise ProvisionError(
            f"{boot} is not a directory; insert the SD card, and specify where its boot partition is mounted"
        )
    if not is_boot_folder(boot):
        inner = [each for each in (boot / "firmware", boot / "boot/firmware") if is_boot_folder(each)]
        if inner:
            raise ProvisionError(
                f"{boot} is not the directory that the firmware boots from; specify {inner[0]}"
            )
        advice = "specify the SD card's small FAT partition, which contains config.txt"
        if loader := describe_loader(boot):
            advice = f"{loader}. Install the package on the running machine, then: sudo edgekube node prepare"
        raise ProvisionError(f"{boot} is not the boot partition of a Raspberry Pi: {advice}")
    config = (boot / "config.txt").read_text("latin-1")
    return next(
        each
        for each in _layouts().layout
        if re.search(each.text, "\n" + config) and all(any(boot.glob(name)) for name in each.files)
    )


def describe_loader(folder: Path) -> str:
    """Describe the third-party boot loader in `folder` or `folder`/boot, or return "" if none."""
    for loader in _layouts().loader:
        if any(any(folder.glob(below + name)) for name in loader.files for below in ("", "boot/")):
            return f"the boot loader is {loader.name}, whose kernel command line is {loader.cmdline}"
    return ""


def _layouts() -> _Layouts:
    return msgspec.toml.decode((data_folder() / "layouts.toml").read_bytes(), type=_Layouts)
