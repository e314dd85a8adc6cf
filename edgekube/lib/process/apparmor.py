"""Reads the state of AppArmor, and keeps it from applying the profiles of other services to edgekube's.

AppArmor attaches a profile to a program by the path of its file. Distributions write these profiles for their
own use of a program. For example, Ubuntu's profile lets Mosquitto read only /etc/mosquitto.
"""

import shutil
from pathlib import Path, PurePath

PROFILES = Path("/sys/kernel/security/apparmor/profiles")
RUN_NEXT_UNCONFINED = "echo exec unconfined 2>/dev/null >/proc/self/attr/apparmor/exec"
"""A shell command after which no profile attaches to a program that the same shell starts directly.

It has the effect of aa_change_onexec(2), and fails silently without AppArmor. Ubuntu limits it to processes
with CAP_MAC_OVERRIDE, which the server lacks.
"""


def loaded_profiles() -> dict[str, str] | None:
    """Return the mode of each loaded profile, such as "enforce", by name.

    Return None if AppArmor is off, or if this process may not read its state.
    """
    try:
        lines = PROFILES.read_text(errors="replace").splitlines()
    except OSError:
        return None
    return {name: mode.removesuffix(")") for name, _, mode in (line.rpartition(" (") for line in lines)}


def without_attached_profile(program: str) -> tuple[str, ...]:
    """Return the command that runs the program at a path without the profile that is named after it.

    If there is such a profile, the dynamic loader starts the program (ld.so(8)). This needs no privileges,
    and the distribution's own service stays confined.
    """
    enforced = {PurePath(name).name for name, mode in (loaded_profiles() or {}).items() if mode == "enforce"}
    loader = shutil.which("ld.so") if PurePath(program).name in enforced else None
    return (loader, program) if loader else (program,)
