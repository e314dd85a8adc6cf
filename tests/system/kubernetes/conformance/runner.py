"""Runs Kubernetes' own end-to-end tests, which certified clusters must pass, against a two-node lab.

    # The Conformance tests of v1.20, which take about an hour on two cores:
    make system-test SUITE=kubernetes/conformance
    # The tests of a release, from its unpacked kubernetes-test-linux-amd64.tar.gz:
    make system-test SUITE=kubernetes/conformance KUBERNETES_TESTS=DIR
    # Also all other tests that need no cloud, storage driver or alpha feature:
    make system-test SUITE=kubernetes/conformance KUBERNETES_TESTS=DIR FOCUS=all
    tools/as-root .venv/bin/python -m tests.system.kubernetes.conformance.runner --focus NetworkPolicy

No image is pulled from outside the lab. The test images are stand-ins, and the first run builds their
programs from Debian 12's sources in --directory (10 minutes, 4 GB). If DIR contains programs (agnhost,
sample-apiserver, kubectl) or DIR/images contains archives from `podman save`, these are used instead.

The runner prints the results of each SIG, and writes e2e.log, junit_01.xml and the cluster's logs to
--results. It fails if a test fails in a way that SKEW does not list, or if a log has a traceback or an
endless warning. SKEW lists the v1.20 expectations that later Kubernetes versions no longer meet.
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
from tests.support.cluster_logs import check_running_lab
from tests.support.paths import REPO_ROOT
from tests.system.kubernetes.conformance import images, results, sources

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
"""The CIDR from which the tests choose the external IPs of Services (RFC 5737)."""
EXTERNAL_CLIENT_IP = "198.51.100.1"
"""The source address for requests to load balancers.

The tests treat any source in the nodes' /16 as masqueraded.
"""
CONFORMANCE = r"\[Conformance\]"
SERIAL = r"\[Serial\]|\[Disruptive\]"
SKEW = (
    results.Skew(
        "run through the lifecycle of Pods and PodStatus",
        "failed to update PodStatus .*the object has been modified",
        "later versions of this test retry a status update that conflicts with the node's",
    ),
    results.Skew(
        "relevant information for rc and pods",
        "failed to find Kube-Proxy Version:",
        "nodes have no kube-proxy version since v1.33",
    ),
    results.Skew(
        "should check is all data is printed",
        "Item Client Version: value is not valid",
        "kubectl prints versions in the short format since v1.28",
    ),
    results.Skew(
        "works for CRD with validation schema",
        'CR with unknown field: .* unknown field "spec.foo"',
        "the server validates fields since v1.25 and reports their full paths",
    ),
    results.Skew(
        "opting out of API token automount",
        "timed out .*/service_accounts.go:295$",
        "token Secrets are not created automatically since v1.24",
    ),
    results.Skew(
        "should mount an API token into pods",
        "timed out .*/service_accounts.go:183$",
        "token Secrets are not created automatically since v1.24",
    ),
    results.Skew(
        "update strategy is RollingUpdate",
        "<int>: 0 to equal <int>: 1 .*/daemon_set.go:800$",
        "no empty creationTimestamp in revisions since v1.34",
    ),
)
UNSUPPORTED_IN_LAB = (
    r"\[(Flaky|Alpha|sig-windows|sig-cloud-provider.*|sig-cluster-lifecycle|sig-autoscaling)\]|CSI [Mm]ock"
    r"|\[Driver: (csi|pd|gce|aws|azure|cinder|vsphere|windows|ceph|rbd|gluster|nfs|iscsi)"
    r"|PersistentVolumes NFS|Volumes NFSv|DynamicProvisioner External"
    r"|\[Feature:(OffByDefault|DynamicResourceAllocation|GPU|Windows|Performance|Reboot|IPv6|Networking-|SCTP|SELinux|Volume|Flex|vsphere|\w*(Up|Down)grade)"
)
"""The tests that `--focus all` skips.

DRA and CSI driver tests need the real hostpathplugin image, and NFS tests need an NFS server image.
"""


@dataclass(frozen=True, slots=True)
class Suite:
    """The test programs and images of a release.

    They come from `release_dir` if it has them, and are otherwise built in `directory`.
    """

    release_dir: Path | None
    directory: Path

    def program(self, name: str) -> Path:
        """Return the path of the named program, and build it if necessary."""
        candidates = (
            (self.release_dir / name, *self.release_dir.glob(f"**/bin/{name}")) if self.release_dir else ()
        )
        if found := next(filter(Path.is_file, candidates), None):
            return found
        if name == "kubectl":
            return Path(sys.executable).with_name(name)
        if name not in {"e2e.test", "ginkgo"}:
            return sources.program(self.directory, name)
        if self.release_dir:
            raise SystemExit(
                f"{self.release_dir} has no {name}: unpack kubernetes-test-linux-amd64.tar.gz of a release "
                "there"
            )
        sources.build(self.directory)
        return self.directory / name

    def has_ginkgo_1(self) -> bool:
        """Return whether the suite uses Ginkgo 1, as releases before v1.25 do."""
        return "Version 1." in subprocess.check_output([self.program("ginkgo"), "version"], text=True)

    def archives(self) -> tuple[Path, ...]:
        """Return the image archives of the release, and stand-ins for the images that it lacks."""
        names = set(subprocess.check_output([self.program("e2e.test"), "--list-images"], text=True).split())
        real = sorted(self.release_dir.glob("images/*.tar")) if self.release_dir else []
        for archive in real:
            with tarfile.open(archive) as files:
                names -= {
                    tag for one in json.load(files.extractfile("manifest.json")) for tag in one["RepoTags"]
                }
        return (*images.build(names, self.directory / "stand-ins", program=self.program), *real)


def main() -> int:
    """Build and run the tests, and print the results. Return 1 if a test failed unexpectedly."""
    options = _options()
    subprocess.run([REPO_ROOT / "tools/install-packages", *PACKAGES], check=True)
    suite = Suite(options.suite, options.directory)
    reports = options.directory / "reports"
    archives = suite.archives()
    lab = Lab(
        LabOptions(
            directory=options.directory / "lab",
            name=NAME,
            nodes=2,
            port=options.port,
            server_flags=("--external-ip-cidr", EXTERNAL_IPS),
            agent_flags=(f"--private-registry={Path(__file__).with_name('registries.yaml').resolve()}",),
        )
    )
    shutil.rmtree(reports, ignore_errors=True)
    options.results.mkdir(parents=True, exist_ok=True)
    print(f"writing the log to {options.results}/e2e.log", flush=True)
    started_at = time.monotonic()
    complete = True
    try:
        lab.up()
        _add_address_pool(lab, suite)
        internal_url = f"https://{lab.address('server1')}:6443"
        text = lab.server_paths.kubeconfig.read_text()
        (options.directory / "kubeconfig").write_text(
            text.replace(f"https://127.0.0.1:{options.port}", internal_url)
        )
        with (options.results / "e2e.log").open("wb") as log, _mirror(lab, archives):
            for number, run in enumerate(_runs(options)):
                # The tests run on the client machine, so their traffic stays inside the lab's namespaces.
                command = lab.command(lab.clients[0], _command(suite, run, reports / str(number)))
                subprocess.run(command, stdout=log, stderr=log, check=False)
                if not any(reports.glob(f"{number}/junit*.xml")):
                    print(f"FAILED: the run of {run.focus} left no report; see the log")
                    complete = False
    finally:
        try:
            is_quiet = check_running_lab(lab.options.directory, options.results / "logs")
        finally:
            lab.down(keep=False)
    found = results.merge(sorted(reports.glob("*/junit*.xml")), options.results / "junit_01.xml")
    return _print_results(
        found, SKEW if suite.has_ginkgo_1() else (), seconds=time.monotonic() - started_at
    ) or int(not (complete and is_quiet))


@contextmanager
def _mirror(lab: Lab, archives: Sequence[Path]) -> Iterator[None]:
    """Run the registry mirror that registries.yaml names. It stops when its machine is powered off."""
    client = lab.clients[0]
    command = [
        sys.executable,
        str(Path(__file__).with_name("mirror.py").resolve()),
        lab.address(client),
        *map(str, archives),
    ]
    with subprocess.Popen(
        lab.command(client, command), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as process:
        try:
            if not process.stdout.readline():
                raise SystemExit("the registry mirror did not start")
            yield
        finally:
            lab.cut_power(client)


def _add_address_pool(lab: Lab, suite: Suite) -> None:
    """Give each load balancer its own address, because many tests use port 80 at the same time."""
    lan = lab.address("server1").rpartition(".")[0]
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
        (client, f"address add {EXTERNAL_CLIENT_IP} dev eth0"),
        *(
            (client, f"route add {part} dev eth0 src {EXTERNAL_CLIENT_IP}")
            for part in summarize_address_range(*pool)
        ),
        *((node, f"route add {EXTERNAL_CLIENT_IP} via {lab.address(client)}") for node in lab.names),
    ):
        subprocess.run(lab.command(machine, ["ip", *change.split()]), check=True)


def _options() -> argparse.Namespace:
    def absolute(text: str) -> Path:
        return Path(text).expanduser().resolve()

    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--suite",
        type=absolute,
        metavar="DIR",
        help="folder that contains e2e.test and ginkgo; default: build them for v1.20",
    )
    parser.add_argument("--directory", type=absolute, default="/var/tmp/edgekube-upstream")
    parser.add_argument("--results", type=absolute, default="build/conformance", help="default: %(default)s")
    parser.add_argument(
        "--focus", default=CONFORMANCE, metavar="REGEX", help="tests to run, or `all`; default: %(default)s"
    )
    parser.add_argument("--skip", default="", metavar="REGEX")
    parser.add_argument(
        "--at-once", type=int, default=6, metavar="NUMBER", help="number of tests to run in parallel"
    )
    parser.add_argument("--port", type=int, default=26443, help="port of the lab's API server on 127.0.0.1")
    return parser.parse_args()


@dataclass(frozen=True, slots=True)
class Run:
    """One Ginkgo run of the tests that match `focus` and no pattern in `skip`.

    `at_once` is the number of tests that run in parallel.
    """

    focus: str
    skip: tuple[str, ...]
    at_once: int


def _runs(options: argparse.Namespace) -> Sequence[Run]:
    def parallel_and_serial(focus: str, *skip: str) -> Sequence[Run]:
        skip = tuple(filter(None, (*skip, options.skip)))
        return Run(focus, (SERIAL, *skip), options.at_once), Run(
            f"({SERIAL}).*({focus})|({focus}).*({SERIAL})", skip, 1
        )

    if options.focus == "all":
        return *parallel_and_serial(CONFORMANCE), *parallel_and_serial(
            ".", CONFORMANCE, r"\[Disruptive\]", UNSUPPORTED_IN_LAB
        )
    return parallel_and_serial(options.focus)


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


def _print_results(found: dict[str, str], skew: Sequence[results.Skew], *, seconds: float) -> int:
    failed = {
        name: results.known_failure_reason(name, failure, skew=skew)
        for name, failure in found.items()
        if failure
    }
    unexpected = [name for name, why in failed.items() if not why]
    for name, why in sorted(failed.items()):
        print(f"{why or 'FAILED'}: {name}")
    print(*results.table(found), sep="\n")
    print(
        f"{len(found) - len(failed)} passed, {len(unexpected)} failed, "
        f"{len(failed) - len(unexpected)} outdated; {seconds:.0f} s"
    )
    return 1 if unexpected or not found else 0


if __name__ == "__main__":
    sys.exit(main())
