"""A stand-in for the Raspberry Pi firmware, which determines what to load from a boot directory.

It follows Raspberry Pi's documentation of config.txt and tryboot. It shares no code with edgekube, so tests
can use it as an independent check.
"""

from dataclasses import dataclass
from pathlib import Path

# For each model: the config.txt filters that it matches, its default kernels, and its device tree.
MODELS = {
    "pi02": ({"pi0", "pi0w", "pi02"}, ["kernel8.img"], "bcm2710-rpi-zero-2-w.dtb"),
    "pi3": ({"pi3"}, ["kernel8.img"], "bcm2710-rpi-3-b.dtb"),
    "pi4": ({"pi4"}, ["kernel8.img"], "bcm2711-rpi-4-b.dtb"),
    "pi5": ({"pi5"}, ["kernel_2712.img", "kernel8.img"], "bcm2712-rpi-5-b.dtb"),
}
# Kernel arguments from the device tree. They come before those of cmdline.txt.
BOOTARGS = "coherent_pool=1M cgroup_disable=memory"
LINE_LENGTH = 98


@dataclass(frozen=True)
class Boot:
    """The files and settings that the firmware would boot with."""

    kernel: Path
    initramfs: Path | None
    cmdline: str
    config: list[tuple[str, str]]

    @property
    def has_memory_cgroup(self) -> bool:
        words = self.cmdline.partition(" -- ")[0].split()
        switches = [word for word in words if word in {"cgroup_enable=memory", "cgroup_disable=memory"}]
        return switches[-1] == "cgroup_enable=memory"


def load(folder: Path, model: str = "pi4", *, tryboot: bool = False) -> Boot:
    filters, kernels, device_tree = MODELS[model]
    passed = filters | ({"tryboot"} if tryboot else set())
    autoboot = dict(_read(folder / "autoboot.txt", passed, {}))
    name = "tryboot.txt" if tryboot and autoboot.get("tryboot_a_b") != "1" else "config.txt"
    assert (folder / name).exists(), f"the board does not boot without {name}"
    config = list(_read(folder / name, passed, {}))
    values = dict(config)
    kernels = [values["kernel"]] if "kernel" in values else kernels
    prefix = values.get("os_prefix", "")

    def path(name):
        return folder / (name[1:] if name.startswith("/") else prefix + name)

    if not (path(device_tree).exists() and any(path(each).exists() for each in kernels)):
        prefix = ""
    kernel = next(path(each) for each in kernels if path(each).exists())
    automatic = values.get("auto_initramfs") == "1" and kernel.stem.replace("kernel", "initramfs")
    initramfs = values.get("initramfs", automatic)
    line = path(values.get("cmdline", "cmdline.txt")).read_text().splitlines()[0]
    return Boot(kernel, path(initramfs) if initramfs else None, f"{BOOTARGS} {line}", config)


def _read(file, passed, conditions):
    """Yield the settings of a config.txt file that apply under the `passed` filters."""
    for raw_line in file.read_text("latin-1").splitlines() if file.exists() else ():
        line = raw_line[:LINE_LENGTH].strip()
        if line == "[all]":
            conditions.clear()
        elif line.startswith("["):
            conditions["model" if line[1:3] in {"pi", "cm"} else line[1:3]] = line[1:-1] in passed
        elif not line or line.startswith("#") or not all(conditions.values()):
            continue
        elif line.startswith("include "):
            yield from _read(file.parent / line.split()[1], passed, conditions)
        elif line.startswith("initramfs "):
            yield "initramfs", line.split()[1]
        else:
            yield line.partition("=")[::2]
