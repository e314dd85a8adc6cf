"""Save the options of `edgekube up`, and check which of them a later `up` may change.

The options are stored in the data directory. Later runs of `up`, `down` and `status` read them from there.
"""

import shlex
from pathlib import Path
from typing import Any

import msgspec

from edgekube.config.options import UpOptions
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.checked import read_mirrored, write_mirrored

FILE = "options.json"
FIXED = {"node_name": "--node-name", "families": "--ip-families", "network": "--network"}
"""The options that cannot change after the cluster is created, mapped to their flags."""
PER_START = {
    "run_dir": "--run-dir",
    "port": "--port",
    "sandbox": "--sandbox",
    "offline": "--offline",
    "publish_address": "--publish-address",
}
"""The options that can change when the cluster is started again, mapped to their flags."""


class OptionRefused(EdgekubeError):
    """A command-line option cannot be applied to the existing cluster."""


class SavedOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options with which the cluster was last started. The next start reuses them."""

    run_dir: str = str(UpOptions().run_dir)
    sandbox: bool | None = None
    port: int = UpOptions().port
    node_name: str = UpOptions().node_name
    families: str = UpOptions().families
    network: str = UpOptions().network
    settings: dict[str, Any] = msgspec.field(default_factory=dict)
    offline: bool = False
    publish_address: str = "127.0.0.1"


def save_options(options: UpOptions) -> None:
    """Save the options of `edgekube up` in the cluster's data directory for later runs."""
    names = SavedOptions.__struct_fields__
    values = {name: getattr(options, name) for name in names}
    saved = msgspec.convert(values | {"run_dir": str(options.run_dir.absolute())}, SavedOptions)
    write_mirrored(options.data_dir / FILE, msgspec.json.encode(saved) + b"\n", mode=0o644)


def load_options(data_dir: Path) -> SavedOptions:
    """Return the options saved in the data directory, or the defaults if none are saved.

    Raises:
        EdgekubeError: The options file cannot be read or decoded.
    """
    file = data_dir / FILE
    try:
        return msgspec.json.decode(read_mirrored(file), type=SavedOptions)
    except FileNotFoundError:
        return SavedOptions()
    except (OSError, msgspec.DecodeError) as error:
        raise EdgekubeError(f"{file}: {error}") from error


def check_options(requested: UpOptions, saved: SavedOptions, *, is_running: bool) -> None:
    """Check that the requested options can be applied to an existing cluster.

    Args:
        requested: The options of the current `edgekube up` command.
        saved: The options with which the cluster was last started.
        is_running: Whether the cluster is running. If it is, options that take effect only at startup cannot
            change either.

    Raises:
        OptionRefused: An option differs from its saved value and cannot be changed.
    """
    for field, option in FIXED.items():
        value = getattr(requested, field)
        saved_value = getattr(saved, field)
        if value != saved_value:
            raise OptionRefused(
                f"{option} {value}: the cluster was created with the value {saved_value}, which cannot be "
                "changed. To create another cluster, choose another --data-dir"
            )
    if not is_running:
        return
    if requested.settings != saved.settings:
        raise OptionRefused(
            "the cluster is running with other settings. To change one, run: "
            f"sudo edgekube config set KEY=VALUE{_data_dir_flag(requested)}"
        )
    for field, option in PER_START.items():
        value = getattr(requested, field)
        saved_value = getattr(saved, field)
        if (str(value) if field == "run_dir" else value) != saved_value:
            raise OptionRefused(
                f"{_format_option(option, value)}: the cluster is running without this option. "
                f"Run `sudo edgekube down{_data_dir_flag(requested)}` first"
            )


def _format_option(option: str, value: object) -> str:
    """Format an option as the user would type it on the command line."""
    if isinstance(value, bool):
        return option if value else option.replace("--", "--no-", 1)
    return f"{option}={value}"


def _data_dir_flag(options: UpOptions) -> str:
    return (
        ""
        if options.data_dir == UpOptions().data_dir
        else f" --data-dir {shlex.quote(str(options.data_dir))}"
    )
