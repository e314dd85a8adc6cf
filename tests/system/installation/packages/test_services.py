"""Tests the Debian package, the offline bundle and the systemd units.

The tests run on booted systemd-nspawn machines without internet access.
"""

import json
import os
import sys
import time
from pathlib import Path

import pytest

from edgekube.install.apt import AptDownloader, debian_sources
from edgekube.install.bundle import write_index
from edgekube.lab import demo
from tests.support.layered_images import busybox_layer, data_of, digest, tar, write_image
from tests.support.machines import cgroups
from tests.support.machines.images import RUNTIME, Image, run
from tests.support.machines.nspawn import Lan
from tests.support.paths import REPO_ROOT
from tests.support.pods import pod_manifest

pytestmark = pytest.mark.timeout(1200)
SHOW_LOGIN_SCREEN = "script -qc 'agetty --show-issue' /dev/null"
LIST_HTTPD_PIDS = "pgrep -x httpd"
# A container script that records each SIGTERM and then runs `$1`, which may let it keep running.
RECORD_SIGTERM_SCRIPT = (
    "trap 'echo $0 >> /notes/order; $1' TERM; touch /notes/$0; while :; do sleep 1 & wait; done"
)


@pytest.fixture(scope="module")
def bundle(tmp_path_factory):
    """Build a bundle of this checkout with the demo image, or use the one in EDGEKUBE_BUNDLE."""
    if existing := os.environ.get("EDGEKUBE_BUNDLE"):
        return Path(existing)
    work = tmp_path_factory.mktemp("bundle")
    architecture = run("dpkg", "--print-architecture").strip()
    package = run(
        sys.executable, "-m", "tools.deb", "--arch", architecture, "--fast", "--output", work, cwd=REPO_ROOT
    ).strip()
    demo.place_image(work)
    args = ("--package", package, "--image", work / "edgekube-demo.tar", "--output", work / "bundle")
    run(sys.executable, "-m", "edgekube.cli.main", "admin", "bundle", *args)
    return work / "bundle"


@pytest.fixture
def lan():
    with Lan(f"services{os.getpid()}") as network:
        yield network


def boot(lan, image, *, host=11, **options):
    machine = lan.create(f"m{host}", image, host=host, **options)
    machine.start()
    return machine


def apply(machine, *manifests):
    machine.run("edgekube apply -f -", stdin="\n---\n".join(map(json.dumps, manifests)))


def deploy(machine):
    """Deploy the demo, and return a shell command that succeeds if its Service responds."""
    apply(machine, demo.deployment(), demo.service())
    machine.wait_until("edgekube get deployment demo | grep ' 2/2 '")
    return demo_check_command(machine)


def demo_check_command(machine, edgekube="edgekube"):
    """Return a shell command that succeeds if the demo's Service responds."""
    address = json.loads(machine.run(f"{edgekube} get service demo -o json"))["spec"]["clusterIP"]
    return (
        f'timeout 3 bash -c \'exec 3<>/dev/tcp/{address}/80; echo -e "GET / HTTP/1.0\\n" >&3; '
        "grep Hello <&3'"
    )


def unit_property(machine, service, name):
    return machine.run(f"systemctl show --value -p {name} edgekube-{service}").strip()


def install(machine, flags=""):
    return json.loads(machine.run(f"edgekube install -o json --wait 120s {flags}"))


def timed(label, action):
    started_at = time.monotonic()
    action()
    print(f"\n{label}: {time.monotonic() - started_at:.0f} s")


def left_behind(before, after):
    """Return the leftovers of edgekube and podman between two machine states, by kind."""
    keywords = ("edgekube", "kube", "containers", "libpod", "pods", "crun", "cni", "ek-")
    found = {kind: after[kind] - before[kind] for kind in before}
    found["files"] = {name for name in found["files"] if any(word in name for word in keywords)}
    found["units"] = {name for name in found["units"] if "edgekube" in name}
    found["cgroups"] = {name for name in found["cgroups"] if any(word in name for word in keywords)}
    return {kind: sorted(lines) for kind, lines in found.items() if lines}


class TestInstalled:
    """Tests one machine from a fresh Debian 13 to the uninstall. The tests run in order."""

    @pytest.fixture(scope="class")
    @staticmethod
    def installation(bundle):
        """Yield the installed machine, the demo's check command, and the state before the install."""
        with Lan(f"installed{os.getpid()}") as lan:
            machine = boot(lan, Image("trixie"), repository=False, read_only={"/mnt/a bundle": bundle})
            installer = "sh '/mnt/a bundle/install.sh'"
            assert [machine.run(installer).split()[-1] for _ in range(2)] == ["changed", "unchanged"]
            assert machine.attempt("pgrep 'docker-registry|mosquitto|haproxy|podman|python'").stdout == ""
            before = machine.state()
            machine.run(f"{installer} both --shutdown-timeout 9s --wait 180s")
            yield machine, deploy(machine), before

    @pytest.fixture
    def machine(self, installation):
        yield installation[0]
        print(installation[0].journal(lines=25))

    def test_broker_runs_as_its_own_user_and_the_server_can_still_configure_its_sockets(self, machine):
        assert machine.run("ps -o uid= -C mosquitto").split() == ["65520"]
        assert "keepalive" in machine.run("ss -Htno state established sport 8883")
        assert "cannot enable TCP keep-alive" not in machine.journal(lines=500)

    def test_edgekube_status_works_on_fresh_install(self, machine):
        print(
            machine.run(
                "edgekube status; edgekube status --local; systemd-analyze security edgekube-server | tail -1"
            )
        )
        assert json.loads(machine.run("edgekube status -o json"))["healthy"]
        assert "not permitted" not in machine.journal("edgekube-server")
        assert machine.run("systemd-analyze verify /etc/systemd/system/edgekube* 2>&1") == ""

    def test_server_can_serve_ingress_and_save_a_snapshot_inside_its_hardened_systemd_unit(self, machine):
        spec = {"defaultBackend": {"service": {"name": "demo", "port": {"number": 80}}}}
        apply(
            machine,
            {
                "apiVersion": "networking.k8s.io/v1",
                "kind": "Ingress",
                "metadata": {"name": "demo"},
                "spec": spec,
            },
        )
        machine.wait_until(
            f"python3 -c 'import urllib.request as u; u.urlopen(\"http://{machine.address}\")'", seconds=60
        )
        machine.run("edgekube backup export /tmp/snapshot")

    def test_pushed_image_and_its_delta_reach_a_pod_under_the_systemd_units(self, machine):
        for version in (1, 2):
            image = f"pushed:{version}"
            name = f"pushed-{version}"
            layers = {"ADD busybox": busybox_layer(), "COPY data": tar({"data": data_of(version)})}
            write_image(machine.path("/root/pushed.tar"), image, layers, command=("sha256sum", "/data"))
            machine.run(f"edgekube image push {image} --archive /root/pushed.tar && rm /root/pushed.tar")
            apply(machine, pod_manifest(name, {"restartPolicy": "Never"}, container={"image": image}))
            machine.wait_until(f"edgekube logs {name} | grep {digest(data_of(version))[7:]}")
        machine.wait_until("journalctl -u edgekube-agent | grep 'was rebuilt from a delta'")
        assert machine.run("ps -o uid= -C docker-registry").split() == ["65527"]
        machine.run("edgekube delete pod pushed-1 pushed-2")

    def test_reinstall_restarts_only_reconfigured_systemd_services_and_keeps_pods_running(
        self, machine, installation
    ):
        pods = machine.run(LIST_HTTPD_PIDS)
        assert not install(machine)["changed"]
        changed = json.loads(machine.run("edgekube config set max-pods=20 -o json"))
        assert changed["restarted"] == ["edgekube-agent.service"]
        machine.run("echo 'external-ip-cidr: 203.0.113.0/24' >> /etc/edgekube/config.yaml")
        assert "edgekube-server.service must be restarted" in machine.run("edgekube status --local")
        assert install(machine)["restarted"] == ["edgekube-server.service"]
        machine.wait_until("edgekube get node m11 -o yaml | grep 'pods: .20'")
        machine.run(installation[1])
        assert machine.run(LIST_HTTPD_PIDS) == pods

    def test_systemd_watchdog_restarts_hung_agent_and_server_without_restarting_pods(self, machine):
        pods = machine.run(LIST_HTTPD_PIDS)
        machine.run(
            f"kill -STOP {unit_property(machine, 'agent', 'MainPID')} "
            f"{unit_property(machine, 'server', 'MainPID')}"
        )
        for service in ("agent", "server"):
            machine.wait_until(f"systemctl show -p NRestarts edgekube-{service} | grep =1")
            assert "Watchdog timeout" in machine.journal(f"edgekube-{service}", lines=500)
        machine.wait_until("edgekube status")
        assert machine.run(LIST_HTTPD_PIDS) == pods

    def test_reboot_stops_containers_in_priority_order_and_starts_them_again(self, machine, installation):
        def container(name, then, **more):
            mounts = [{"name": "notes", "mountPath": "/notes"}]
            return {
                "name": name,
                "image": demo.IMAGE,
                "command": ["sh", "-c", RECORD_SIGTERM_SCRIPT, name, then],
                "volumeMounts": mounts,
                **more,
            }

        def pod(name, **spec):
            spec |= {
                "terminationGracePeriodSeconds": 3600,
                "volumes": [{"name": "notes", "hostPath": {"path": "/srv"}}],
            }
            return pod_manifest(name, spec, namespace="kube-system")

        sidecar = container("sidecar", ":", restartPolicy="Always")
        apply(
            machine,
            pod("plain", containers=[container("main", "exit")], initContainers=[sidecar]),
            pod(
                "critical", containers=[container("critical", ":")], priorityClassName="system-node-critical"
            ),
        )
        started = "cd /srv && ls main sidecar critical && rm main sidecar critical"
        machine.wait_until(started)
        timed("reboot with pods that ignore SIGTERM", machine.reboot)
        assert machine.run("uniq /srv/order").split() == ["main", "sidecar", "critical"]
        assert "timed out" not in machine.run("journalctl -b -1 -t systemd | sed -n '/Stopped target/,$p'")
        machine.wait_until(started)
        machine.wait_until(installation[1])
        machine.run("edgekube delete pod -n kube-system plain critical --grace-period=1")

    def test_pods_and_services_start_after_power_cut_before_network_is_up(self, machine, installation):
        script = (
            "ip address flush eth0; ip link set eth0 down; systemd-notify --ready; "
            f"until {installation[1]}; do sleep 1; done; ip link set eth0 up; "
            f"ip address add {machine.address}/24 dev eth0; ip route add default via 10.60.0.254"
        )
        machine.path("/root/router").write_text(script)
        unit = (
            "[Unit]\nBefore=network.target ssh.service\nWants=network.target\n[Service]\nType=notify\n"
            "NotifyAccess=all\nExecStart=/bin/sh /root/router\n[Install]\nWantedBy=multi-user.target\n"
        )
        machine.path("/etc/systemd/system/router.service").write_text(unit)
        machine.run(
            "systemctl enable router && cd /etc/systemd/system && sync /root/router router.service *.wants"
        )
        machine.power_off()
        # The network, and therefore ssh, only comes up after the Service has responded.
        timed("from power on to the Service's first response, without a network", machine.start)
        machine.run("systemctl disable router")
        machine.wait_until(f"edgekube get nodes -o wide | grep ' Ready .*{machine.address}'")
        assert [unit_property(machine, service, "NRestarts") for service in ("agent", "server")] == ["0", "0"]

    def test_cluster_data_survives_removing_and_reinstalling_the_debian_package(self, machine, installation):
        machine.run(f"dpkg --remove edgekube && ! {LIST_HTTPD_PIDS} && test ! -e /usr/lib/edgekube")
        machine.run("dpkg --install /mnt/*/edgekube_*.deb")
        machine.wait_until(installation[1])

    def test_uninstall_finds_data_left_by_purged_package(self, machine, installation):
        machine.run(
            "cp -a /etc/edgekube /tmp/settings && dpkg --purge edgekube && "
            "dpkg --install /mnt/*/edgekube_*.deb"
        )
        assert "remove /var/lib/edgekube/server" in machine.run("edgekube uninstall --dry-run")
        machine.run("cp -a /tmp/settings /etc/edgekube && edgekube install --wait 180s")
        machine.wait_until(installation[1])

    def test_uninstall_leaves_no_files_or_systemd_units_or_processes(self, machine, installation):
        assert "--yes" in machine.attempt("edgekube uninstall").stderr
        machine.run("edgekube uninstall --yes && rm -rf /root/.kube /root/.cache")
        assert (
            machine.attempt("pgrep -a 'httpd|conmon|registry|mosquitto|haproxy|podman|python'").stdout == ""
        )
        left = left_behind(installation[2], machine.state())
        assert not left, str(left)
        assert not json.loads(machine.run("edgekube uninstall -o json"))["changed"]


@pytest.mark.debian_upgrade
def test_node_keeps_working_after_upgrade_from_debian_12_to_13(lan, bundle):
    machine = boot(lan, Image("bookworm"), repository=False, read_only={"/mnt": bundle})
    machine.run("sh /mnt/install.sh both --wait 180s")
    check_demo = deploy(machine)
    repository = machine.path("/srv/trixie")
    apt = AptDownloader(machine.directory / "apt", run("dpkg", "--print-architecture").strip())
    apt.update(debian_sources("trixie"))
    (apt.state / "status").write_bytes(machine.path("/var/lib/dpkg/status").read_bytes())
    (repository / "partial").mkdir(parents=True)
    run(
        "apt-get",
        "-qq",
        "-c",
        apt.state / "apt.conf",
        f"-oDir::Cache::archives={repository}",
        "dist-upgrade",
        "--download-only",
    )
    write_index(repository)
    machine.path("/etc/apt/sources.list").write_text("deb [trusted=yes] file:/srv/trixie ./\n")
    machine.run(
        "apt-get update && DEBIAN_FRONTEND=noninteractive apt-get -qq -oDpkg::Options::=--force-confold "
        "dist-upgrade --autoremove"
    )
    machine.run(check_demo)
    machine.reboot()
    assert machine.run("python3 -V").startswith("Python 3.13")
    machine.wait_until(check_demo)
    print(machine.wait_until("edgekube get nodes -o wide | grep ' Ready .*trixie'"))


def test_missing_memory_cgroup_is_reported_until_the_cmdline_txt_fix_takes_effect(lan, bundle, tmp_path):
    if cgroups.is_unified():
        pytest.skip("a machine can only lack the memory controller if the host uses cgroup v1")
    for name, text in {"config.txt": "", "start4.elf": "", "cmdline.txt": "rootwait  quiet\n"}.items():
        (tmp_path / name).write_text(text)
    machine = boot(
        lan,
        Image("bookworm", RUNTIME),
        unified=True,
        cmdline="cgroup_disable=memory",
        binds={"/boot/firmware": tmp_path},
        read_only={"/mnt": bundle},
    )
    machine.run("apt-get install -y --no-install-recommends /mnt/edgekube_*.deb")
    # An agent that waits for a server counts as started.
    machine.run("edgekube install agent --insecure-join")
    assert unit_property(machine, "agent", "StatusText") == "waiting to join a cluster"
    assert "FAIL NotJoined" in machine.attempt("edgekube status").stdout
    assert "rootwait quiet cgroup_enable=memory" in machine.run("edgekube install both --wait 120s")
    apply(machine, demo.deployment())
    machine.wait_until("edgekube get pods,events -o yaml | grep 'had no memory cgroup'")
    machine.wait_until("edgekube get problems -A -o yaml | grep 'reason: MemoryCgroupMissing'")
    listed = json.loads(machine.run("edgekube get problems -A -o json"))["items"]
    (problem,) = (each for each in listed if each["reason"] == "MemoryCgroupMissing")
    assert "cmdline.txt" in problem["message"]
    assert "WARN MemoryCgroupMissing" in machine.attempt("edgekube status").stdout
    assert "not been rebooted" in machine.run("edgekube status --fix")
    machine.reboot()
    assert "did not receive it" in machine.attempt("edgekube status --local").stdout
    machine.wait_until("edgekube get nodes -o yaml | grep BootFileNotRead")
    machine.run("edgekube status --undo")
    assert (tmp_path / "cmdline.txt").read_text() == "rootwait  quiet\n"


def test_node_with_only_the_ca_hash_shows_an_approval_code_and_joins_once_admin_approves_it(
    lan, bundle, tmp_path
):
    for name in ("config.txt", "start4.elf", "cmdline.txt"):
        (tmp_path / name).touch()
    image = Image("bookworm", RUNTIME)
    server = boot(lan, image, read_only={"/mnt": bundle})
    board = boot(lan, image, host=12, binds={"/boot/firmware": tmp_path}, read_only={"/mnt": bundle})
    board.run("apt-get install -y --no-install-recommends /mnt/edgekube_*.deb")
    server.run("apt-get install -y --no-install-recommends /mnt/edgekube_*.deb")
    server.run("edgekube install server --wait 120s")
    board.run("edgekube install agent --token-file /dev/stdin", stdin=server.run("edgekube token ca-hash"))
    line = board.wait_until(
        "grep -o 'edgekube node approve [-A-Z0-9]*' /boot/firmware/edgekube-join.txt"
    ).strip()
    print(server.run("edgekube node list"))
    assert line in board.attempt("edgekube status").stdout
    screen = board.run(SHOW_LOGIN_SCREEN)
    server.run(line)
    server.wait_until("edgekube node list | grep 'm12 *Ready'")
    assert not (tmp_path / "edgekube-join.txt").exists()
    assert line in screen and line not in board.run(SHOW_LOGIN_SCREEN)


class TestForeignServer:
    """Tests a LAN with a foreign server that approves every join request. The tests run in order."""

    APPROVE_EVERYONE = """
        while sleep 1; do
            edgekube node list --waiting | grep -oE '[A-Z2-9]{4}-[A-Z2-9]{4}' | xargs -rn1 edgekube node approve
        done
    """  # noqa: E501
    EDGEKUBE_ACTIVITY = "pgrep -a 'edgekube|python'; systemctl list-unit-files --no-legend 'edgekube*'"

    @pytest.fixture(scope="class")
    @classmethod
    def machines(cls, bundle):
        """Yield the foreign server and two machines that only have the package installed.

        The first of those two machines has been rebooted.
        """
        with Lan(f"foreign{os.getpid()}") as lan:
            image = Image("bookworm", RUNTIME)
            foreign, bystander, careless = (
                boot(lan, image, host=host, read_only={"/mnt": bundle}) for host in (11, 12, 13)
            )
            foreign.run("sh /mnt/install.sh server --wait 120s")
            foreign.path("/root/approve").write_text(cls.APPROVE_EVERYONE)
            foreign.run("systemd-run sh /root/approve")
            for machine in (bystander, careless):
                machine.run("apt-get install -y --no-install-recommends /mnt/edgekube_*.deb")
                assert machine.attempt(cls.EDGEKUBE_ACTIVITY).stdout == ""
            bystander.reboot()
            bystander.wait_until("systemctl is-system-running --wait | grep -E 'running|degraded'")
            yield foreign, bystander, careless
            print(careless.journal(lines=25))

    def test_unconfigured_machine_does_not_join_an_unknown_server_after_package_install(self, machines):
        foreign, bystander, careless = machines
        for command in (
            "edgekube agent",
            "edgekube agent --server auto",
            "edgekube install agent",
            f"edgekube install agent --server https://{foreign.address}:6443",
            "sh /mnt/install.sh agent",
        ):
            refused = bystander.attempt(f"timeout 60 {command}")
            assert (refused.returncode, "needs a join token" in refused.stderr) == (1, True), command
        # The positive control: the foreign server does take over a machine that opts in.
        careless.run("edgekube install agent --insecure-join --wait 120s")
        foreign.wait_until("edgekube node list | grep 'm13 *Ready'")
        assert "m12" not in foreign.run("edgekube node list; edgekube get csr -o yaml")
        assert bystander.attempt(self.EDGEKUBE_ACTIVITY).stdout == ""
        assert not bystander.path("/var/lib/edgekube/agent/membership.json").exists()

    def test_node_rejects_a_join_token_of_another_cluster_until_edgekube_is_uninstalled(self, machines):
        _, owner, node = machines
        owner.run("edgekube install server --wait 120s")
        node.path("/root/token").write_text(owner.run("edgekube token add"))
        server = f"--server https://{owner.address}:6443"
        for flags, problem in (
            (f"{server} --token-file token", "the join token is for the cluster"),
            (server, "is not a server of the cluster"),
        ):
            refused = node.attempt(f"edgekube install agent {flags}")
            print(refused.stderr)
            assert refused.returncode == 1
            assert problem in refused.stderr
            assert "edgekube uninstall" in refused.stderr
        assert "AnotherCluster" not in node.run("edgekube status")

        node.attempt("cp token /etc/edgekube/token && systemctl restart edgekube-agent")
        node.wait_until("journalctl -u edgekube-agent | grep 'the join token is for.*`edgekube uninstall`'")
        status = node.attempt("edgekube status")
        print(status.stdout)
        assert status.returncode == 3
        assert "FAIL TokenForAnotherCluster" in status.stdout

        node.run(
            f"edgekube uninstall --yes && edgekube install agent {server} --token-file token --wait 120s"
        )
        owner.wait_until("edgekube node list | grep 'm13 *Ready'")
