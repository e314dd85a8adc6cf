"""Runs the commands of the README's quick start on booted machines.

The user is an ordinary user whose sudo asks for a password.
"""

import os
import re
import shlex

import pytest

from tests.support.e2e.harness import BIN
from tests.support.machines import internet
from tests.support.machines.images import Image, run
from tests.support.machines.nspawn import USER, Lan, Machine
from tests.support.paths import REPO_ROOT

pytestmark = pytest.mark.timeout(1800)

CLONE = f"/home/{USER}/edgekube"
CTRL_C = "\x03"
DEBIAN_SERVICES = "mosquitto|haproxy|etcd|docker-registry|rpcbind|podman|netavark"
# These change whenever a user logs in or runs sudo.
LOGIN_TRACES = re.compile(
    r"^/run/(sudo|user|motd|sshd|log/journal)|^/var/lib/sudo|^(session-|user[-@])|^/run/user"
)
OWN_HAPROXY_UNIT = "[Service]\nExecStart=/bin/sleep 1h\n[Install]\nWantedBy=multi-user.target\n"
OPEN_DASHBOARD = """
import http.cookiejar, json, sys, urllib.request
url, _, code = sys.argv[1].partition("#code=")
browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar()))
assert b"<html" in browser.open(url).read()
key = json.load(browser.open(urllib.request.Request(url + "session", b"", {"X-Edgekube-Code": code})))["key"]
print(browser.open(urllib.request.Request(url + "apis/edgekube.io/v1/boards", None, {"X-Edgekube-Key": key})).read())
"""  # noqa: E501


def quick_start() -> list[tuple[str, str]]:
    """Return the steps of the README's quick start as pairs of a kind and its text.

    The kind is `sh` or `text` for a code block, or `url` for a page to open.
    """
    section = (REPO_ROOT / "README.md").read_text().partition("\n## Quick start\n")[2].partition("\n## ")[0]
    found = re.finditer(r"^```(sh|text)\n(.*?)^```|<(http://[^>]+)>", section, re.DOTALL | re.MULTILINE)
    return [(match[1] or "url", match[2] or match[3]) for match in found]


def boot_with_clone(lan: Lan, suite: str, *, host: int = 11, **options) -> Machine:
    read_only = {"/srv/wheels": internet.locked_wheels(suite)}
    machine = lan.create(f"m{host}", Image(suite), host=host, read_only=read_only, **options)
    machine.require_sudo_password()
    internet.connect(machine)
    machine.path("/etc/pip.conf").write_text("[global]\nno-index = yes\nfind-links = /srv/wheels\n")
    machine.copy_clone()
    machine.start()
    machine.run(f"chown -R {USER}: /home/{USER} && chmod 700 /home/{USER}")
    return machine


def in_clone(machine: Machine, script: str, **options) -> str:
    return machine.run_in_terminal(f"cd {CLONE}\n{script}", **options)


def open_url(machine: Machine, url: str) -> str:
    """Request a page like the machine's browser, and retry for the few seconds a person would need."""
    return machine.wait_until(f"curl --silent --show-error --fail --max-time 5 {url}", seconds=10)


def paste(machine: Machine, commands: str, pages: list[str]) -> str:
    """Paste commands into the user's terminal, respond to prompts, and return the output.

    Args:
        machine: The user's machine.
        commands: The shell commands to paste.
        pages: A list to which the content of each opened dashboard is appended.
    """

    def respond(screen: str) -> str:
        if screen.endswith("Continue? [y/N] "):
            return "y\n"
        if re.search(r"Press Ctrl-C to stop.*\n$", screen):
            url = re.search(r"^Open (http\S+)$", screen, re.MULTILINE)[1]
            pages.append(machine.run(f"python3 -c {shlex.quote(OPEN_DASHBOARD)} '{url}'"))
            return CTRL_C
        return ""

    result = machine.attempt_in_terminal(f"cd {CLONE}\n{commands}", respond=respond)
    print(f"\n$ {commands}{result.stdout}")
    was_interrupted = "^C" in result.stdout
    assert result.returncode == 0 or was_interrupted, result.stdout
    assert "Traceback" not in result.stdout
    return result.stdout


def normalized(text: str) -> list[str]:
    """Return the lines of the output without the spacing and numbers that vary between runs."""
    return [" ".join(re.sub(r"\S*\d\S*", "#", line).split()) for line in text.splitlines() if line.strip()]


def enabled_debian_services(machine: Machine) -> set[str]:
    units = machine.run(
        "systemctl list-unit-files --no-legend --state=enabled; systemctl list-units --no-legend --plain"
    )
    return {line.split()[0] for line in units.splitlines() if re.match(DEBIAN_SERVICES, line)}


def persistent_state(machine: Machine) -> dict[str, set[str]]:
    state = machine.state()
    kinds = ("files", "units", "links", "rules", "mounts", "users", "packages")
    return {kind: {line for line in state[kind] if not LOGIN_TRACES.match(line)} for kind in kinds}


@pytest.fixture
def lan():
    with Lan(f"quick{os.getpid()}") as network:
        yield network


@pytest.mark.parametrize(
    ("suite", "reaches_kubectl_site"),
    [("bookworm", False), ("trixie", True), ("trixie", False)],
    ids=[
        "debian-12-with-debians-kubectl",
        "debian-13-with-released-kubectl",
        "debian-13-with-debians-kubectl",
    ],
)
def test_readme_quick_start_works_and_uninstall_restores_machine(lan, suite, reaches_kubectl_site):
    downloads = internet.kubectl_downloads() if reaches_kubectl_site else None
    with internet.running_internet(lan, downloads=downloads):
        machine = boot_with_clone(lan, suite)
        packages_before = machine.state()["packages"]
        pages: list[str] = []
        output = ""
        for kind, text in quick_start():
            if kind == "url":
                pages.append(open_url(machine, text))
            elif kind == "text":
                assert set(normalized(text)) - {"..."} - set(normalized(output)) == set()
            else:
                if "uninstall" in text:
                    assert machine.path("/usr/local/bin/kubectl").is_symlink() == reaches_kubectl_site
                    assert machine.run(f"find /home/{USER} ! -user {USER}") == ""
                    print(machine.run("tail -n 15 /var/lib/edgekube/logs/*.log"))
                output = paste(machine, text, pages)
        demo, nginx, dashboard = pages
        assert "Hello from demo-" in demo
        assert "Welcome to nginx!" in nginx
        assert "edge1" in dashboard
        assert enabled_debian_services(machine) == set()
        assert (
            machine.attempt(f"pgrep -a 'nginx|httpd|conmon|python|slirp4netns|{DEBIAN_SERVICES}'").stdout
            == ""
        )
        after = persistent_state(machine)

        # A second machine that has only installed the same Debian packages shows what must remain.
        control = boot_with_clone(lan, suite, host=12)
        in_clone(control, f"tools/install-packages {' '.join(after['packages'] - packages_before)}")
        expected = persistent_state(control)
        expected["links"] = {line.replace(control.address, machine.address) for line in expected["links"]}
        expected["rules"] = {line.replace(control.address, machine.address) for line in expected["rules"]}
        assert {kind: after[kind] ^ expected[kind] for kind in after} == {kind: set() for kind in after}


@pytest.mark.parametrize("flags", ["--sandbox", "--no-sandbox"], ids=["laptop", "board"])
def test_cluster_started_by_the_make_up_command_survives_reboots_and_keeps_the_host_configuration(lan, flags):
    own_kubeconfig = (
        "{current-context: work, contexts: [{name: work, context: {cluster: work}}], clusters: [{name: "
        "work, cluster: {server: 'https://work.example.com'}}]}"
    )
    with internet.running_internet(lan, downloads=internet.kubectl_downloads()):
        machine = boot_with_clone(lan, "trixie")
        machine.path("/etc/systemd/system/haproxy.service").write_text(OWN_HAPROXY_UNIT)
        machine.run("apt-get install -y make mosquitto && systemctl enable --now haproxy")
        in_clone(machine, f"mkdir ~/.kube && echo {shlex.quote(own_kubeconfig)} > ~/.kube/config")
        output = in_clone(machine, f"umask 077 && make up FLAGS={flags}")
        assert "To switch back, run: kubectl config use-context work" in output
        assert enabled_debian_services(machine) == {"haproxy.service", "mosquitto.service"}
        url = output.split("The demo is running at ")[1].split()[0]
        if flags == "--no-sandbox":
            assert "Hello from demo-" in lan.run(("curl", "--silent", url))
        assert "systemctl" not in in_clone(machine, "make up")
        in_clone(machine, "echo '# A change.' >> edgekube/__init__.py")
        assert "systemctl restart" in in_clone(machine, "make up")
        in_clone(machine, "make down && test ! -e /etc/systemd/system/edgekube.slice && make up")
        in_clone(machine, f"cd && rm -r {CLONE}")
        machine.reboot()
        machine.wait_until(f"curl --fail --max-time 3 {url}")
        machine.power_off()
        machine.start()
        machine.wait_until(f"curl --fail --max-time 3 {url}")
        machine.wait_until(f"sudo -iu {USER} edgekube status")
        other = "--data-dir /srv/other"
        machine.run(f"edgekube up --sandbox --offline --port 7443 {other} && touch /opt/edgekube/notes")
        assert f"down {other}" in machine.attempt_in_terminal("sudo edgekube uninstall --yes").stdout
        machine.run_in_terminal(f"sudo edgekube down {other} && sudo edgekube uninstall --yes")
        assert machine.run("ls /opt/edgekube") == "notes\n"
        kubeconfig = machine.path(f"/home/{USER}/.kube/config").read_text()
        assert "current-context: work" in kubeconfig
        assert "edgekube" not in kubeconfig
        assert enabled_debian_services(machine) == {"haproxy.service", "mosquitto.service"}


def test_make_up_handles_a_tampered_kubectl_download_and_interruption_by_ctrl_c(lan, tmp_path):
    for genuine in internet.kubectl_downloads().rglob("kubectl"):
        changed = tmp_path / genuine.relative_to(internet.kubectl_downloads())
        changed.parent.mkdir(parents=True)
        changed.write_bytes(genuine.read_bytes() + b"\0")
    with internet.running_internet(lan, downloads=tmp_path):
        machine = boot_with_clone(lan, "bookworm")
        machine.run(f"apt-get install -y make && cp -r {CLONE} /opt/edgekube")
        assert "holds other files" in machine.attempt("make -C /opt/edgekube up").stderr
        machine.run("rm -r /opt/edgekube")

        def interrupt(screen: str) -> str:
            return CTRL_C if re.search(r"API server ready at \S+\n$", screen) else ""

        output = machine.attempt_in_terminal(f"cd {CLONE} && make up", respond=interrupt).stdout
        assert "did NOT match" in output
        assert machine.run("command -v kubectl") == "/usr/bin/kubectl\n"
        advice = re.search(r"The cluster may still be running\. To stop it, run: (.*)", output)[1]
        assert machine.attempt("pgrep -x mosquitto").returncode == 0
        machine.run_in_terminal(advice)
        assert machine.attempt("pgrep -x mosquitto").returncode == 1


def test_uninstall_removes_real_and_simulated_clusters_on_machine_without_systemd(lan):
    with internet.running_internet(lan, downloads=internet.kubectl_downloads()):
        machine = boot_with_clone(lan, "trixie")
        # Programs detect systemd by this directory (sd_booted(3)).
        machine.run("apt-get install -y make && mv /run/systemd/system /run/systemd/hidden")
        output = machine.run_in_terminal(f"mv {CLONE} 'a clone' && make -C 'a clone' up")
        assert "starting server and agent in a sandbox" in output
        # The lab's disks need loop devices, which systemd-nspawn does not create.
        machine.run(
            "mknod /dev/loop-control c 10 237; for n in $(seq 0 255); do mknod /dev/loop$n b 7 $n; done"
        )
        lab = "sudo edgekube lab up --nodes 1 --online --publish-address 127.0.0.2"
        app = (
            "kubectl create deployment web --image=nginx && "
            "kubectl create service loadbalancer web --tcp=8080:80"
        )
        assert (
            "node1" in machine.run_in_terminal(f"{lab} && {app} && kubectl get nodes -o name").split("/")[-1]
        )
        assert "Welcome to nginx!" in machine.wait_until("curl --fail --max-time 3 http://127.0.0.2:8080/")
        machine.run_in_terminal("sudo edgekube uninstall --yes")
        assert machine.attempt("pgrep -a 'nginx|httpd|conmon|mosquitto|python|slirp4netns'").stdout == ""
        leftovers = (
            f"ls -d /var/lib/edgekube* /opt/edgekube /run/edgekube* /usr/local/bin/* /home/{USER}/.kube"
        )
        assert machine.attempt(leftovers).stdout == ""


def test_demo_app_runs_on_cgroup_v2_without_the_memory_controller():
    """Raspberry Pi OS boots like this by default. Only a virtual machine can reproduce it."""
    up = f"{BIN / 'edgekube'} up --sandbox --demo --data-dir /tmp/cluster --timeout 10m"
    output = run("env", "VM_KERNEL_FLAGS=cgroup_disable=memory", "VM_MEMORY=1024", REPO_ROOT / "tools/vm", up)
    print(output)
    assert "WARN MemoryCgroupMissing" in output
    assert "Service demo responds: Hello from demo-" in output
    assert output.endswith("The demo is running at http://127.0.0.1:30080/\n")
