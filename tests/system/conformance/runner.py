"""
Run Kubernetes' own end-to-end tests against a lab of two nodes, as any certified cluster does.

    # The Conformance tests of v1.20, which take about an hour on two cores:
    make system-test SUITE=conformance
    # The tests of a release, from its unpacked kubernetes-test-linux-amd64.tar.gz:
    make system-test SUITE=conformance KUBERNETES_TESTS=DIR
    # Also all other tests that need no cloud, storage driver or alpha feature:
    make system-test SUITE=conformance KUBERNETES_TESTS=DIR FOCUS=all
    tools/as-root .venv/bin/python -m tests.system.conformance.runner --focus NetworkPolicy --skip API

Nothing is pulled from outside the lab: the tests' images are stand-ins, whose programs the first run builds from Debian 12's sources in
--directory (10 minutes, 4 GB). Programs in DIR (agnhost, sample-apiserver, kubectl) and archives in DIR/images
(`podman save`) are taken instead. It prints the results of each SIG, leaves e2e.log and junit_01.xml in --results,
and fails when a test fails in a way that is not in SKEW: what v1.20 expects and later versions do otherwise.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from ipaddress import ip_address, summarize_address_range
from pathlib import Path

from edgekube.lab import Lab, LabOptions
from tests.support.paths import REPO_ROOT
from tests.system.conformance import images, results, sources

PACKAGES = (
    "apt",
    "bash",
    "bind9-dnsutils",
    "bzip2",
    "conntrack",
    "curl",
    "etcd-server",
    "gcc",
    "golang-1.19-go",
    "iperf",
    "iproute2",
    "libc6-dev",
    "make",
    "netcat-openbsd",
    "wget",
)
NAME = "upstream"
EXTERNAL_IPS = "203.0.113.0/24"
"""Where tests take Services' external IPs from (RFC 5737)."""
OUTSIDER = "198.51.100.1"
"""From where tests call load balancers: they take a caller of the nodes' /16 for a masqueraded one."""
CONFORMANCE = r"\[Conformance\]"
ALONE = r"\[Serial\]|\[Disruptive\]"
SKEW = (
    results.Skew(
        "relevant information for rc and pods",
        "failed to find Kube-Proxy Version:",
        "nodes have no kube-proxy version since v1.33",
    ),
    results.Skew(
        "should check is all data is printed",
        "Item Client Version: value is not valid",
        "kubectl prints versions in short since v1.28",
    ),
    results.Skew(
        "works for CRD with validation schema",
        'CR with unknown field: .* unknown field "spec.foo"',
        "the server checks fields since v1.25, and names them whole",
    ),
    results.Skew(
        "opting out of API token automount",
        "timed out .*/service_accounts.go:295$",
        "no token Secrets by themselves since v1.24",
    ),
    results.Skew(
        "should mount an API token into pods",
        "timed out .*/service_accounts.go:183$",
        "no token Secrets by themselves since v1.24",
    ),
    results.Skew(
        "update strategy is RollingUpdate",
        "<int>: 0 to equal <int>: 1 .*/daemon_set.go:800$",
        "no empty creationTimestamp in revisions since v1.34",
    ),
)
BEYOND_A_LAB = (
    r"\[(Flaky|Alpha|sig-windows|sig-cloud-provider.*|sig-cluster-lifecycle|sig-autoscaling)\]|CSI [Mm]ock"
    r"|\[Driver: (csi|pd|gce|aws|azure|cinder|vsphere|windows|ceph|rbd|gluster|nfs|iscsi)"
    r"|PersistentVolumes NFS|Volumes NFSv|DynamicProvisioner External"
    r"|\[Feature:(OffByDefault|DynamicResourceAllocation|GPU|Windows|Performance|Reboot|IPv6|Networking-|SCTP|SELinux|Volume|Flex|vsphere|\w*(Up|Down)grade)"
)
"""What `--focus all` skips; the tests of DRA drivers, like those of CSI, need the real image hostpathplugin, those of NFS a server's."""


@dataclass(frozen=True, slots=True)
class Suite:
    """The files of a release in `given`; what it lacks is built in `directory`."""

    given: Path | None
    directory: Path

    def program(self, name: str) -> Path:
        """Return a program by its name."""
        places = (self.given / name, *self.given.glob(f"**/bin/{name}")) if self.given else ()
        if found := next(filter(Path.is_file, places), None):
            return found
        if name == "kubectl":
            return Path(sys.executable).with_name(name)
        if name not in {"e2e.test", "ginkgo"}:
            return sources.program(self.directory, name)
        if self.given:
            raise SystemExit(
                f"{self.given} has no {name}: unpack kubernetes-test-linux-amd64.tar.gz of a release there"
            )
        sources.build(self.directory)
        return self.directory / name

    def has_ginkgo_1(self) -> bool:
        """Tell whether it is from before v1.25."""
        return "Version 1." in subprocess.check_output([self.program("ginkgo"), "version"], text=True)

    def archives(self) -> tuple[Path, ...]:
        """Return the images: the given ones, and stand-ins for the others."""
        names = set(subprocess.check_output([self.program("e2e.test"), "--list-images"], text=True).split())
        real = sorted(self.given.glob("images/*.tar")) if self.given else []
        for archive in real:
            with tarfile.open(archive) as files:
                names -= {
                    tag for one in json.load(files.extractfile("manifest.json")) for tag in one["RepoTags"]
                }
        return (*images.build(names, self.directory / "stand-ins", program=self.program), *real)


def main() -> int:
    """Build, run, tell; 1 when something failed that should not."""
    options = _options()
    subprocess.run([REPO_ROOT / "tools/install-packages", *PACKAGES], check=True)
    suite = Suite(options.suite, options.directory)
    reports = options.directory / "reports"
    lab = Lab(
        LabOptions(
            directory=options.directory / "lab",
            name=NAME,
            nodes=2,
            port=options.port,
            server_flags=("--external-ip-cidr", EXTERNAL_IPS),
            agent_flags=(
                f"--private-registry={Path(__file__).with_name('registries.yaml').resolve()}",
                "--kubelet-port=10250",
            ),
            images=suite.archives(),
        )
    )
    shutil.rmtree(reports, ignore_errors=True)
    options.results.mkdir(parents=True, exist_ok=True)
    print(f"the log: {options.results}/e2e.log", flush=True)
    began = time.monotonic()
    complete = True
    try:
        lab.up()
        _add_address_pool(lab, suite)
        inside = f"https://{lab.address('master')}:6443"
        text = lab.server_paths.kubeconfig.read_text()
        (options.directory / "kubeconfig").write_text(
            text.replace(f"https://127.0.0.1:{options.port}", inside)
        )
        with (options.results / "e2e.log").open("wb") as log, _mirror(lab):
            for number, run in enumerate(_runs(options)):
                # The tests run on the client's machine: what they send leaves no namespace of the lab.
                command = lab.command(lab.clients[0], _command(suite, run, reports / str(number)))
                subprocess.run(command, stdout=log, stderr=log, check=False)
                if not any(reports.glob(f"{number}/junit*.xml")):
                    print(f"FAILED: the run of {run.focus} left no report; see the log")
                    complete = False
    finally:
        lab.down(keep=False)
    found = results.merge(sorted(reports.glob("*/junit*.xml")), options.results / "junit_01.xml")
    return _tell(found, SKEW if suite.has_ginkgo_1() else (), seconds=time.monotonic() - began) or int(
        not complete
    )


@contextmanager
def _mirror(lab: Lab) -> Iterator[None]:
    """Serve the nodes' images where registries.yaml says; the server ends with its machine."""
    client = lab.clients[0]
    command = [
        sys.executable,
        str(Path(__file__).with_name("mirror.py").resolve()),
        lab.address(client),
        *map(str, lab.options.images),
    ]
    with subprocess.Popen(lab.command(client, command), stderr=subprocess.DEVNULL):
        try:
            yield
        finally:
            lab.cut_power(client)


def _add_address_pool(lab: Lab, suite: Suite) -> None:
    """Give load balancers addresses of their own: many tests want port 80 at the same time."""
    lan = lab.address("master").rpartition(".")[0]
    client = lab.clients[0]
    pool = ip_address(f"{lan}.220"), ip_address(f"{lan}.249")
    subprocess.run(
        [
            suite.program("kubectl"),
            f"--kubeconfig={lab.server_paths.kubeconfig}",
            "--namespace=kube-system",
            "create",
            "configmap",
            "cloud-config",
            f"--from-literal=pool.default={pool[0]}-{pool[1]}",
        ],
        check=True,
    )
    for machine, change in (
        (client, f"address add {OUTSIDER} dev eth0"),
        *((client, f"route add {part} dev eth0 src {OUTSIDER}") for part in summarize_address_range(*pool)),
        *((node, f"route add {OUTSIDER} via {lab.address(client)}") for node in lab.names),
    ):
        subprocess.run(lab.command(machine, ["ip", *change.split()]), check=True)


def _options() -> argparse.Namespace:
    def absolute(text: str) -> Path:
        return Path(text).expanduser().resolve()

    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--suite", type=absolute, metavar="DIR", help="with e2e.test and ginkgo; default: build v1.20's"
    )
    parser.add_argument("--directory", type=absolute, default="/var/tmp/edgekube-upstream")
    parser.add_argument("--results", type=absolute, default="build/conformance", help="default: %(default)s")
    parser.add_argument(
        "--focus", default=CONFORMANCE, metavar="REGEX", help="or `all`; default: %(default)s"
    )
    parser.add_argument("--skip", default="", metavar="REGEX")
    parser.add_argument("--at-once", type=int, default=6, metavar="NUMBER", help="of tests")
    parser.add_argument("--port", type=int, default=26443, help="of the lab's API on 127.0.0.1")
    return parser.parse_args()


@dataclass(frozen=True, slots=True)
class Run:
    """Tests whose names match `focus` and none of `skip`, so many at once."""

    focus: str
    skip: tuple[str, ...]
    at_once: int


def _runs(options: argparse.Namespace) -> Sequence[Run]:
    def both(focus: str, *skip: str) -> Sequence[Run]:
        skip = tuple(filter(None, (*skip, options.skip)))
        return Run(focus, (ALONE, *skip), options.at_once), Run(
            f"({ALONE}).*({focus})|({focus}).*({ALONE})", skip, 1
        )

    if options.focus == "all":
        return *both(CONFORMANCE), *both(".", CONFORMANCE, r"\[Disruptive\]", BEYOND_A_LAB)
    return both(options.focus)


def _command(suite: Suite, run: Run, reports: Path) -> list[str]:
    plain = "--noColor" if suite.has_ginkgo_1() else "--no-color"
    return [
        str(suite.program("ginkgo")),
        plain,
        "-v",
        f"--nodes={run.at_once}",
        f"--focus={run.focus}",
        *([f"--skip={'|'.join(run.skip)}"] if run.skip else []),
        "--timeout=24h",
        str(suite.program("e2e.test")),
        "--",
        f"--kubeconfig={suite.directory}/kubeconfig",
        "--provider=skeleton",
        "--num-nodes=2",
        "--disable-log-dump",
        f"--kubectl-path={suite.program('kubectl')}",
        f"--report-dir={reports}",
    ]


def _tell(found: dict[str, str], skew: Sequence[results.Skew], *, seconds: float) -> int:
    failed = {name: results.excuse(name, failure, skew=skew) for name, failure in found.items() if failure}
    unexpected = [name for name, why in failed.items() if not why]
    for name, why in sorted(failed.items()):
        print(f"{why or 'FAILED'}: {name}")
    print(*results.table(found), sep="\n")
    print(
        f"{len(found) - len(failed)} passed, {len(unexpected)} failed, {len(failed) - len(unexpected)} outdated; {seconds:.0f} s"
    )
    return 1 if unexpected or not found else 0


if __name__ == "__main__":
    sys.exit(main())
