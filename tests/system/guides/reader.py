"""Performs the steps of one page as a reader would, in a terminal on each machine."""

import re
import shlex
import subprocess
import time
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TextIO

from tests.support.guides import HOSTS, Destroy, Plug, Run, Save, Step, matches
from tests.support.machines.images import run
from tests.support.machines.nspawn import BOOT_ID, NETWORK, USER, Machine
from tests.system.guides.home import CLONE, HOME, Home

PAGE_NETWORK = "192.168.1"
RETRY_SECONDS = 90
COMMAND_SECONDS = 300
# Each block runs in a new shell, because a shell would not survive a reboot. This file carries the working
# directory, the variables and the functions from one block to the next.
SESSION = "/var/tmp/guide-session"
RESTORE_SESSION = f"""\
export PAGER=cat SYSTEMD_PAGER= LC_ALL=C.UTF-8 COLUMNS=200
_=; PIPESTATUS=; _initial=$(compgen -v; echo _initial)
. {SESSION}
"""
SAVE_SESSION = f"""\
trap 'set +e; {{ declare -p PATH $(compgen -v | grep -vxF "$_initial" | grep -v ^BASH); declare -f; umask -p
printf "cd %q || cd\\n" "$PWD"; }} > {SESSION} 2> /dev/null' EXIT
"""
# curl prints colors and hyperlinks (OSC 8) even if TERM is dumb.
ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|\x1b\]8;.*?\x1b\\")
# The progress lines of edgekube and scp depend on the speed of the machine.
PROGRESS = re.compile(r"^.* \[\w+ elapsed\]\n|^\S+ +\d+% .*B/s .*\n", re.MULTILINE)
CONFIRMATION = re.compile(r"\[y/N\]:? ?$", re.IGNORECASE)


class Reader:
    """Follows one page. A failed step is added to `failures`, and the following steps still run."""

    def __init__(self, home: Home, transcript: TextIO) -> None:
        self.failures: list[str] = []
        self._home = home
        self._transcript = transcript
        self._retry_seconds = RETRY_SECONDS
        self._threads = ThreadPoolExecutor(max_workers=16)
        self._background: list[tuple[Machine, str, Future]] = []
        self._architecture = run("dpkg", "--print-architecture").strip()

    def follow(self, steps: tuple[Step, ...]) -> None:
        self._start_sessions(self._home.machines)
        try:
            for step in steps:
                self._perform(step)
        finally:
            for machine, pid_file, _ in self._background:
                machine.attempt(f"pkill --session $(cat {pid_file})")
            self._threads.shutdown()

    def _start_sessions(self, names: Iterable[str]) -> None:
        for name in names:
            machine = self._home.machines[name]
            machine.path(SESSION).unlink(missing_ok=True)
            machine.path(SESSION).write_text(f"cd {CLONE if name == 'laptop' else HOME}\n")
            run("chroot", machine.path("/"), "chown", USER, SESSION)

    def _perform(self, step: Step) -> None:
        machines = self._home.machines
        match step:
            case Run():
                for name in step.machines:
                    self._run(step, machines[name])
            case Save():
                tee = f"tee {'--append ' * step.append}{step.path} > /dev/null"
                sudo = "sudo " * step.path.startswith("/")
                script = f"{sudo}mkdir -p $(dirname {step.path})\n"
                script += f"printf %s {shlex.quote(step.content)} | {sudo}{tee}"
                self._run(Run(line=step.line, machines=(), script=script), machines[step.machine])
            case Destroy():
                self._home.replace(step.machines)
                self._start_sessions(step.machines)
            case Plug(kind="power", on=True):
                machines[step.machine].start()
            case Plug(kind="power"):
                machines[step.machine].power_off()
            case Plug():
                self._set_cable(machines[step.machine], on=step.on)

    def _set_cable(self, machine: Machine, *, on: bool) -> None:
        """Connect a machine to the others, or disconnect it. The suite can still log in, as at a console."""
        port = f"port{HOSTS[machine.name]}"
        rules = f"""table bridge {port} {{
            chain cut {{ type filter hook forward priority 0; iifname {port} drop; oifname {port} drop; }}
        }}\n"""
        machine.lan.run(("nft", "--file", "-"), stdin=f"delete table bridge {port}\n" if on else rules)

    def _run(self, step: Run, machine: Machine) -> None:
        script = step.script.replace(f"{PAGE_NETWORK}.", f"{NETWORK}.")
        script = script.replace("arm64", self._architecture)
        started = time.monotonic()
        if "background" in step.options:
            problem, output = self._start_in_background(step, machine, script)
        else:
            problem, output = self._run_to_completion(step, machine, script)
        heading = f"line {step.line}, on {machine.name}"
        report = f"{step.script.rstrip()}\n--- output\n{output}"
        print(
            f"=== {heading}, {time.monotonic() - started:.1f} s\n{report}", file=self._transcript, flush=True
        )
        if problem:
            self.failures.append(f"{heading}: {problem}\n{report}--- the page shows\n{step.output or ''}")
            # Later steps usually depend on this one, so waiting for them would only delay the report.
            self._retry_seconds = min(self._retry_seconds, 30)

    def _run_to_completion(self, step: Run, machine: Machine, script: str) -> tuple[str, str]:
        """Run a script, and return what is wrong with the result (or an empty string) and its output."""
        reboots = re.search(r"\bsudo (systemctl )?reboot\b", script)
        boot_ids = self._boot_ids() if reboots else {}
        deadline = time.monotonic() + self._retry_seconds * ("retry" in step.options)
        while True:
            result = machine.attempt_in_terminal(
                RESTORE_SESSION + SAVE_SESSION + script,
                timeout=COMMAND_SECONDS,
                respond=lambda screen: "y\n" if CONFIRMATION.search(screen) else "",
            )
            # ssh exits with 255 if the reboot closes the connection first.
            if reboots and result.returncode in {0, 255}:
                result.returncode = 0
                self._wait_for_reboot(boot_ids)
            output = self._readable(result.stdout)
            problem = self._problem(step, result, output)
            if not problem or time.monotonic() > deadline:
                return problem, output
            time.sleep(1)

    def _start_in_background(self, step: Run, machine: Machine, script: str) -> tuple[str, str]:
        """Start a script, and wait until it has printed the output that the page shows."""
        pid_file = f"/tmp/guide-{time.monotonic_ns()}.pid"
        screens = [""]
        future = self._threads.submit(
            machine.attempt_in_terminal,
            f"echo $$ > {pid_file}\n{RESTORE_SESSION}{script}",
            respond=lambda screen: screens.__setitem__(0, screen) or "",
        )
        self._background.append((machine, pid_file, future))
        deadline = time.monotonic() + self._retry_seconds
        while True:
            time.sleep(1)
            output = self._readable(screens[0])
            if future.done():
                return self._problem(step, future.result(), output), output
            if step.output is None or matches(f"{step.output}\n...", output):
                return "", output
            if time.monotonic() > deadline:
                return "the output differs from the page", output

    def _problem(self, step: Run, result: "subprocess.CompletedProcess[str]", output: str) -> str:
        if result.returncode == 124:
            return "the command did not finish"
        if bool(result.returncode) != ("fails" in step.options):
            return f"the exit code is {result.returncode}"
        if step.output is not None and not matches(step.output.replace("arm64", self._architecture), output):
            return "the output differs from the page"
        return ""

    def _readable(self, screen: str) -> str:
        text = PROGRESS.sub("", ESCAPE_SEQUENCE.sub("", screen))
        return text.replace(f"{NETWORK}.", f"{PAGE_NETWORK}.")

    def _boot_ids(self) -> dict[Machine, str]:
        machines = [machine for machine in self._home.machines.values() if machine.is_on()]
        return {machine: machine.run(f"cat {BOOT_ID}") for machine in machines}

    def _wait_for_reboot(self, boot_ids: dict[Machine, str]) -> None:
        """Wait until one of the machines has a new boot ID, and until all of them accept logins."""
        deadline = time.monotonic() + COMMAND_SECONDS
        while all(
            machine.attempt(f"cat {BOOT_ID}").stdout in {"", boot_id} for machine, boot_id in boot_ids.items()
        ):
            assert time.monotonic() < deadline, "no machine has rebooted"
            time.sleep(1)
        for machine in boot_ids:
            machine.wait_for_ssh()
