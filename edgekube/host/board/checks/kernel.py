"""Check the kernel's modules and memory page size."""

from collections.abc import Iterator
from dataclasses import dataclass

from edgekube.host.board.boot_folder import config_lines, find_boot_folder, settings_of
from edgekube.host.board.checks.cgroups import NOT_APPLIED, REBOOT_PENDING
from edgekube.host.board.checks.inputs import CheckInputs
from edgekube.host.board.system_files import SystemFiles
from edgekube.lib.problems import Problem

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


def features(inputs: CheckInputs) -> Iterator[Problem]:
    """Check that the running kernel has the required features, either built in or as modules."""
    files = inputs.files
    release = files.text("/proc/sys/kernel/osrelease")
    folder = f"/lib/modules/{release}"
    modules = files.text(f"{folder}/modules.builtin") + files.text(f"{folder}/modules.dep")
    missing = [
        each
        for each in FEATURES
        if f"/{each.module}.ko" not in modules and not files.exists(f"/sys/module/{each.module}")
    ]
    options = _options(files, release) if missing else ""
    if not options and not files.glob("/lib/modules/*"):
        return  # Nothing shows which features are built in.
    is_stale = files.glob("/lib/modules/*") and not files.exists(folder)
    for each in missing:
        if f"{each.option}=y" not in options:
            yield Problem(
                reason="KernelModuleMissing" if each.fatal else "KernelFeatureMissing",
                variant="ModulesRemoved" if is_stale else "",
                message=f"The kernel {release} lacks {each.module} ({each.option}) for {each.need}.",
            )


def _options(files: SystemFiles, release: str) -> str:
    import gzip  # noqa: PLC0415 - only to read /proc/config.gz

    try:
        return gzip.decompress(files.path("/proc/config.gz").read_bytes()).decode()
    except (OSError, EOFError):
        return files.text(f"/boot/config-{release}")


def page_size(inputs: CheckInputs) -> Iterator[Problem]:
    """Warn if memory pages are larger than 4 KiB, as with the Raspberry Pi 5's default kernel."""
    if inputs.page_size <= USUAL_PAGE_SIZE:
        return
    message = f"Images that use jemalloc do not run with memory pages of {inputs.page_size // 1024} KiB."
    folder = find_boot_folder(inputs.files.root)
    # Configuring a kernel that does not exist would make the board unbootable.
    usable = folder is not None and (folder / SMALL_PAGE_KERNEL).exists()
    chosen = settings_of(list(config_lines(folder)), {"pi5"}).get("kernel") if folder else None
    if folder is None or not usable or chosen not in {None, "kernel_2712.img", SMALL_PAGE_KERNEL}:
        yield Problem(reason=LARGE_PAGES, variant="OtherKernel", message=message)
    elif chosen != SMALL_PAGE_KERNEL:
        file = f"/{folder.relative_to(inputs.files.root)}/config.txt"
        values = {"file": file, "line": f"kernel={SMALL_PAGE_KERNEL}"}
        yield Problem(reason=LARGE_PAGES, message=message, values=values)
    else:
        variant = NOT_APPLIED if inputs.was_rebooted else REBOOT_PENDING
        yield Problem(reason=LARGE_PAGES, variant=variant, message=message)
