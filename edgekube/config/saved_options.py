"""Options of `edgekube up` that a cluster remembers, for later `up`, `down` and `status`; which of them may change."""

import shlex
from pathlib import Path

import msgspec

from edgekube.config.options import UpOptions
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import write_changed

FILE = "options.json"
FIXED = {"node_name": "--node-name", "families": "--ip-families", "network": "--network"}
"""Options that the cluster's nodes and Services were made with."""
PER_START = {
    "run_dir": "--run-dir",
    "port": "--port",
    "sandbox": "--sandbox",
    "ingress": "--ingress",
    "agent_flags": "--agent-flag",
    "offline": "--offline",
    "publish_address": "--publish-address",
}
"""Options that the next start can change."""


class OptionRefused(EdgekubeError):
    """An option cannot be applied to the cluster as it is."""


class SavedOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of the last start; the next one has them, too, except for ingress controller and agent's flags."""

    run_dir: str = str(UpOptions().run_dir)
    sandbox: bool | None = None
    port: int = UpOptions().port
    node_name: str = UpOptions().node_name
    families: str = UpOptions().families
    network: str = UpOptions().network
    ingress: bool = True
    agent_flags: tuple[str, ...] = ()
    offline: bool = False
    publish_address: str = "127.0.0.1"


def save_options(options: UpOptions) -> None:
    """Write them into the data directory."""
    names = SavedOptions.__struct_fields__
    values = {name: getattr(options, name) for name in names}
    saved = msgspec.convert(values | {"run_dir": str(options.run_dir.absolute())}, SavedOptions)
    write_changed(options.data_dir / FILE, msgspec.json.encode(saved) + b"\n", mode=0o644)


def load_options(data_dir: Path) -> SavedOptions:
    """Return what the cluster there was started with, the defaults where there is none. Raises EdgekubeError."""
    file = data_dir / FILE
    try:
        return msgspec.json.decode(file.read_bytes(), type=SavedOptions)
    except (FileNotFoundError, NotADirectoryError):
        return SavedOptions()
    except (OSError, msgspec.DecodeError) as error:
        raise EdgekubeError(f"{file}: {error}") from error


def check_options(wanted: UpOptions, saved: SavedOptions, *, is_running: bool) -> None:
    """Raise OptionRefused for the first option of `wanted` that an existing cluster would not get."""
    for field, option in FIXED.items():
        given = getattr(wanted, field)
        kept = getattr(saved, field)
        if given != kept:
            raise OptionRefused(
                f"{option} {given}: fixed when the cluster was made, as {kept}; for another cluster choose another --data-dir"
            )
    if not is_running:
        return
    for field, option in PER_START.items():
        given = getattr(wanted, field)
        kept = getattr(saved, field)
        # Who says nothing of the ingress controller or of flags leaves them as they are.
        if field in {"ingress", "agent_flags"} and given == getattr(UpOptions(), field):
            continue
        if (str(given) if field == "run_dir" else given) != kept:
            raise OptionRefused(
                f"{_as_typed(option, given)}: the cluster runs without it; run `sudo edgekube down{_where(wanted)}` first"
            )


def _as_typed(option: str, value: object) -> str:
    """Return the option as on a command line."""
    if isinstance(value, bool):
        return option if value else option.replace("--", "--no-", 1)
    return " ".join(f"{option}={each}" for each in (value if isinstance(value, tuple) else (value,)))


def _where(options: UpOptions) -> str:
    return (
        ""
        if options.data_dir == UpOptions().data_dir
        else f" --data-dir {shlex.quote(str(options.data_dir))}"
    )
