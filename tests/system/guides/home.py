"""Sets up the machines that the guides assume: a laptop and four Pis on one LAN.

Booted Debian 13 containers stand in for all of them. A local apt repository, a folder of wheels and a local
registry stand in for the Internet.
"""

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.guides import HOSTS
from tests.support.helm import find_helm
from tests.support.machines import internet
from tests.support.machines.bundles import BIN, current_package
from tests.support.machines.images import RUNTIME, Image
from tests.support.machines.nspawn import NETWORK, USER, Lan, Machine

HOME = f"/home/{USER}"
CLONE = f"{HOME}/edgekube"
PIS = ("pi1", "pi2", "pi3", "pi4")
SPARE = "pi4"
SERVER_URL = f"https://{NETWORK}.{HOSTS['pi1']}:6443"
TOOLS = (
    "curl",
    "e2fsprogs",
    "etcd-server",
    "git",
    "haproxy",
    "jq",
    "make",
    "mosquitto-clients",
    "rsync",
    "slirp4netns",
    "ufw",
    "uidmap",
)
IMAGE = Image("trixie", (*RUNTIME, *TOOLS))
# edgekube's package keeps these from being enabled, but here they were installed before it.
DEBIAN_SERVICES = ("docker-registry", "etcd", "haproxy", "mosquitto")
SSH_CONFIG = """\
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
KexAlgorithms curve25519-sha256
LogLevel QUIET
"""
KINDS = "nodes,namespaces,deployments,statefulsets,daemonsets,cronjobs,services,ingresses,pvc"
UNINSTALL = "! command -v edgekube || edgekube uninstall --yes"


class Home:
    """The reader's machines. A page starts either with the shared cluster or with blank machines."""

    def __init__(self, lan: Lan, *, pis: Sequence[str] = PIS) -> None:
        self._pis = pis
        self.machines = {name: Machine(lan, name) for name in ("laptop", *pis)}
        self.has_cluster = False
        """Whether pi1, pi2 and pi3 form the shared cluster, in its original state."""
        self._lan = lan
        self._laptop = self.machines["laptop"]

    def create(self) -> None:
        """Create and boot the machines, and install the laptop's programs."""
        package = current_package()
        for name in self.machines:
            self._create_machine(name, package)
        laptop = self._laptop
        laptop.path("/etc/pip.conf").write_text("[global]\nno-index = yes\nfind-links = /srv/wheels\n")
        laptop.put(BIN / "kubectl", "/usr/bin/kubectl")
        laptop.put(find_helm(), "/usr/bin/helm")
        laptop.put(self._lan.directory / "key", f"{HOME}/.ssh/id_ed25519")
        laptop.copy_clone()
        laptop.put(package, f"{CLONE}/dist/{package.name}")
        self._on_each(self.machines, Machine.start)
        laptop.run(f"chown -R {USER}: {HOME}")
        laptop.run_in_terminal(f"{CLONE}/tools/install")
        # Some pages uninstall edgekube from the laptop. Restoring these copies is faster than installing it.
        laptop.run(f"cp -a /opt/edgekube /srv/installed && cp -a {HOME} /srv/home")

    def _create_machine(self, name: str, package: Path) -> None:
        read_only = {"/srv/wheels": internet.locked_wheels(IMAGE.suite)}
        machine = self._lan.create(name, IMAGE, host=HOSTS[name], read_only=read_only)
        internet.connect(machine)
        machine.add_loop_devices()
        machine.put(package, "/srv/edgekube.deb")
        machine.path("/etc/ssh/ssh_config.d/guides.conf").write_text(SSH_CONFIG)
        with machine.path("/etc/hosts").open("a") as hosts:
            hosts.writelines(f"{NETWORK}.{HOSTS[other]} {other}\n" for other in HOSTS if other != name)
        for service in DEBIAN_SERVICES:
            machine.path(f"/etc/systemd/system/multi-user.target.wants/{service}.service").unlink()

    def replace(self, names: Sequence[str]) -> None:
        """Destroy machines together with their disks, and boot new ones that have only the package."""
        for name in names:
            self.machines[name].destroy()
        for name in names:
            self._create_machine(name, self._laptop.path("/srv/edgekube.deb"))
        self._on_each(names, Machine.start)
        self._on_each(names, self._install_package)

    def make_blank(self) -> None:
        """Remove the cluster, the Pis' packages, and the files that earlier pages have left."""
        self.has_cluster = False
        self._on_each(self.machines, self._uninstall)
        self._on_each(self._pis, lambda machine: machine.run("dpkg --purge edgekube"))
        self._restore_laptop()

    def make_cluster(self) -> None:
        """Install the shared cluster, unless the previous page has left it intact."""
        if not self.has_cluster:
            self._on_each(self.machines, self._uninstall)
            self._restore_laptop()
            self._on_each(self._pis, self._install_package)
            self._install_cluster()
            self.has_cluster = True
        # The previous page may have replaced the certificate authorities.
        kubeconfig = self.machines["pi1"].run(f"edgekube user kubeconfig --server {SERVER_URL}")
        self._laptop.run(
            f"rsync -a --delete /srv/home/ {HOME}/ && "
            f"sudo -iu {USER} edgekube user kubeconfig --merge --from -",
            stdin=kubeconfig,
        )
        self._laptop.wait_until(f"sudo -iu {USER} kubectl wait --for=condition=Ready nodes --all")

    def objects(self) -> set[str]:
        """Return the names of the shared cluster's objects that a page's undo section must remove."""
        get = f"sudo -iu {USER} kubectl get --all-namespaces --output=name {KINDS}"
        # edgekube creates this namespace for the first user, and keeps it.
        return set(self._laptop.wait_until(get, seconds=30).split()) - {"namespace/edgekube-users"}

    def reset_spare(self) -> None:
        """Remove the spare board from the cluster, if a page has joined it."""
        spare = self.machines[SPARE]
        self._uninstall(spare)
        self._install_package(spare)
        self.machines["pi1"].attempt(f"edgekube node remove {SPARE} --ignore-not-found --yes")
        self.machines["pi1"].attempt(f"edgekube delete configmap -n kube-system node-name.{SPARE}")

    def _install_cluster(self) -> None:
        server = self.machines["pi1"]
        server.run("edgekube install both --wait 5m")
        token = server.run("edgekube token add")
        join = f"cat > token && edgekube install agent --server {SERVER_URL} --token-file token --wait 5m"
        agents = [name for name in self._pis if name not in {"pi1", SPARE}]
        self._on_each(agents, lambda machine: machine.run(join, stdin=token))
        self.machines["pi1"].wait_until(f"edgekube get node pi1 {' '.join(agents)}")

    def _restore_laptop(self) -> None:
        self._laptop.run(
            "rsync -a --delete /srv/installed/ /opt/edgekube/"
            " && ln -sf /opt/edgekube/venv/bin/edgekube /usr/local/bin"
            f" && rsync -a --delete /srv/home/ {HOME}/"
        )

    def _uninstall(self, machine: Machine) -> None:
        machine.start()
        machine.run(f"({UNINSTALL}) && rm -rf {HOME}/* /etc/edgekube /etc/default/edgekube")

    def _install_package(self, machine: Machine) -> None:
        machine.run("command -v edgekube || dpkg --install /srv/edgekube.deb")

    def _on_each(self, names: Iterable[str], action: Callable[[Machine], object]) -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(action, [self.machines[name] for name in names]))
