"""Check the kernel's modules and memory page size."""

from collections.abc import Iterator
from dataclasses import dataclass

from edgekube.host.board.base import REBOOT, PreflightFailure
from edgekube.host.board.boot_folder import config_lines, find_boot_folder, settings_of
from edgekube.host.board.checks.cgroups import FIX_AND_REBOOT, NOT_APPLIED, REBOOT_PENDING, UNDO_AND_REBOOT
from edgekube.host.board.checks.inputs import CheckInputs
from edgekube.host.board.system_files import SystemFiles

USUAL_PAGE_SIZE = 4096
LARGE_PAGES = "LargePages"
SMALL_PAGE_KERNEL = "kernel8.img"


@dataclass(frozen=True, slots=True)
class Feature:
    """A kernel feature, with its module name, its configuration option and what it is needed for."""

    module: str
    option: str
    need: str
    fatal: bool = True


FEATURES = (
    Feature("overlay", "CONFIG_OVERLAY_FS", "container images"),
    Feature("nf_tables", "CONFIG_NF_TABLES", "Services"),
    Feature("nft_masq", "CONFIG_NFT_MASQ", "Services"),
    Feature("veth", "CONFIG_VETH", "pod networking"),
    Feature("bridge", "CONFIG_BRIDGE", "the sandbox", fatal=False),
    Feature("vxlan", "CONFIG_VXLAN", "pod traffic between nodes on different networks", fatal=False),
)


def features(inputs: CheckInputs) -> Iterator[PreflightFailure]:
    """Check that the running kernel has the required features, either built in or as modules."""
    files = inputs.files
    release = files.text("/proc/sys/kernel/osrelease")
    known = known_modules(files, release)
    if known is None:
        return
    missing = [f for f in FEATURES if f.module not in known and not files.exists(f"/sys/module/{f.module}")]
    stale = files.glob("/lib/modules/*") and not files.exists(f"/lib/modules/{release}")
    fix = REBOOT if stale else "boot the distribution's own kernel, or one with {}"
    for feature in missing:
        problem = f"the running kernel {release} has no {feature.module}, which is needed for {feature.need}"
        if stale:
            problem += " (its modules were removed when a newer kernel was installed)"
        yield PreflightFailure(
            problem, fix.format(f"{feature.option}=y"), fatal=feature.fatal, reason="KernelModuleMissing"
        )


def known_modules(files: SystemFiles, release: str) -> set[str] | None:
    """Return the names of the kernel's built-in and loadable modules, or None if unknown."""
    folder = f"/lib/modules/{release}"
    lists = files.text(f"{folder}/modules.builtin") + "\n" + files.text(f"{folder}/modules.dep")
    modules = {
        line.partition(":")[0].rpartition("/")[2].partition(".ko")[0].replace("-", "_")
        for line in lists.splitlines()
        if ".ko" in line
    }
    options = _options(files, release)
    built_in = {f.module for f in FEATURES if f"{f.option}=y" in options}
    if not modules:
        # If no modules are installed, only the built-in features are available.
        return built_in if options or files.glob("/lib/modules/*") else None
    return modules | built_in


def _options(files: SystemFiles, release: str) -> set[str]:
    import gzip  # noqa: PLC0415 - only to read /proc/config.gz

    try:
        text = gzip.decompress(files.path("/proc/config.gz").read_bytes()).decode()
    except (OSError, EOFError):
        text = files.text(f"/boot/config-{release}")
    return set(text.splitlines())


def page_size(inputs: CheckInputs) -> Iterator[PreflightFailure]:
    """Warn if memory pages are larger than 4 KiB, as with the Raspberry Pi 5's default kernel."""
    if inputs.page_size <= USUAL_PAGE_SIZE:
        return
    problem = (
        f"the kernel uses memory pages of {inputs.page_size // 1024} KiB, so container images that "
        "use jemalloc do not run"
    )
    folder = find_boot_folder(inputs.files.root)
    # Configuring a kernel that does not exist would make the board unbootable.
    usable = folder is not None and (folder / SMALL_PAGE_KERNEL).exists()
    chosen = settings_of(list(config_lines(folder)), {"pi5"}).get("kernel") if folder else None
    if folder is None or not usable or chosen not in {None, "kernel_2712.img", SMALL_PAGE_KERNEL}:
        yield PreflightFailure(problem, "boot a kernel that uses 4 KiB memory pages", reason=LARGE_PAGES)
        return
    file = f"/{folder.relative_to(inputs.files.root)}/config.txt"
    if chosen != SMALL_PAGE_KERNEL:
        line = f"kernel={SMALL_PAGE_KERNEL}"
        yield PreflightFailure(
            problem, FIX_AND_REBOOT, reason=LARGE_PAGES, file=file, line=line, undo=UNDO_AND_REBOOT
        )
    elif inputs.was_rebooted:
        fix = (
            f"{SMALL_PAGE_KERNEL} is configured but was not booted: check whether the board boots "
            "from another device"
        )
        yield PreflightFailure(problem, fix, reason=NOT_APPLIED, file=file)
    else:
        yield PreflightFailure(problem, REBOOT, reason=REBOOT_PENDING, file=file)
