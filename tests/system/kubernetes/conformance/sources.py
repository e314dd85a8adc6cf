"""Builds Kubernetes' own end-to-end tests from Debian's source package.

The version is v1.20, the newest that Debian packages.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path

GO = Path("/usr/lib/go-1.19/bin")
TREE = "src/k8s.io/kubernetes"
FAST_BUILD = ("-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w")
"""Go flags that turn off optimization and debug information. The tests spend most of their time waiting."""
BINDATA = {
    "test/e2e/generated/bindata.go": (
        "test/conformance/testdata/...",
        "test/e2e/testing-manifests/...",
        "test/e2e_node/testing-manifests/...",
        "test/images/...",
        "test/fixtures/...",
    ),
    "staging/src/k8s.io/kubectl/pkg/generated/bindata.go": ("translations/...",),
}
GINKGO = "k8s.io/kubernetes/vendor/github.com/onsi/ginkgo/ginkgo"
AGNHOST = "test/images/agnhost"
PROGRAMS = {
    "agnhost": "./test/images/agnhost",
    "nnp": "./test/images/nonewprivs",
    "regression-issue-74839": "./test/images/regression-issue-74839",
    "sample-apiserver": "k8s.io/kubernetes/vendor/k8s.io/sample-apiserver",
}
EDITS = {
    # These edits call the code in the agnhost/ folder next to this file, which newer suites need.
    f"{AGNHOST}/agnhost.go": (
        ("(webhook.CmdWebhook)", "(webhook.CmdWebhook, grpcHealthChecking(), tcpReset())"),
        ("(pause.CmdPause)", "(pause.CmdPause, fakeRegistryServer(), coreDNS())"),
    ),
    f"{AGNHOST}/connect/connect.go": (
        ('\tcase "sctp":', '\tcase "udp": connectUDP(dest, timeout); case "sctp":'),
    ),
    f"{AGNHOST}/netexec/netexec.go": (
        ("go startUDPServer(udpPort)", "serveNewer()"),
        ("// older handlers", "addNewerRoutes(mux)"),
        (
            '} else if len(receivedText) > 0 {\n\t\t\tlog.Printf("Unknown UDP',
            (
                '} else if receivedText == "serverport" { sendPort(serverConn, '
                'clientAddress) } else if len(receivedText) > 0 { log.Printf("Unknown UDP'
            ),
        ),
        ("startUDPServer(udpPort int)", "startUDPServer(address string, udpPort int)"),
        ('fmt.Sprintf(":%d", udpPort)', "net.JoinHostPort(address, strconv.Itoa(udpPort))"),
    ),
    f"{AGNHOST}/openidmetadata/openidmetadata.go": (
        ('"in-cluster-discovery", false', '"in-cluster-discovery", true'),
        (
            "ClientID: audience}",
            "ClientID: audience, SupportedSigningAlgs: []string{oidc.RS256, oidc.ES256}}",
        ),
    ),
    "vendor/k8s.io/sample-apiserver/pkg/cmd/server/start.go": (
        # Without this edit, the server waits for flowcontrol v1beta1 and never becomes ready, which newer
        # suites require.
        (
            "utilfeature.DefaultMutableFeatureGate.AddFlag(flags)",
            '_ = utilfeature.DefaultMutableFeatureGate.Set("APIPriorityAndFairness=false")',
        ),
    ),
    "test/e2e/framework/util.go": (
        # Since v1.24 ServiceAccounts get no token Secrets.
        ("switch t := event.Object.(type)", "switch event.Object.(type)"),
        ("return len(t.Secrets) > 0, nil", "return true, nil"),
    ),
    "test/e2e/network/networking.go": (
        # The lab has no internet access.
        (
            'resp, err := http.Get("http://google.com")',
            "resp, err := &http.Response{StatusCode: 200}, error(nil)",
        ),
    ),
}


def program(directory: Path, name: str) -> Path:
    """Return the path of `busybox`, `pause` or one of PROGRAMS.

    The program is built in `directory` unless an up-to-date build is already there.
    """
    binary = directory / name
    recipe = (Path(__file__), *Path(__file__).with_name("agnhost").rglob("*.go")) if name in PROGRAMS else ()
    if binary.exists() and all(file.stat().st_mtime <= binary.stat().st_mtime for file in recipe):
        return binary
    if name == "busybox":
        _build_busybox(directory, binary)
    elif name == "pause":
        command = ["gcc", "-static", "-O2", "-DVERSION=3.2", "-o", str(binary), "build/pause/linux/pause.c"]
        _run(command, source_tree(directory))
    else:
        source_tree(directory)
        _go(directory, "build", "-o", str(binary), PROGRAMS[name])
        binary.touch()
    return binary


def source_tree(directory: Path) -> Path:
    """Return the Kubernetes source tree with EDITS applied, and download it first if necessary."""
    tree = directory / "go" / TREE
    if not tree.exists():
        _unpack(directory, "kubernetes", tree)
    shutil.copytree(Path(__file__).with_name("agnhost"), tree / AGNHOST, dirs_exist_ok=True)
    for name, edits in EDITS.items():
        text = (tree / name).read_text()
        for old, new in edits:
            assert old in text or new in text, (name, old)
            text = text.replace(old, new)
        (tree / name).write_text(text)
    return tree


def build(directory: Path) -> None:
    """Build e2e.test and ginkgo in `directory`, unless they already exist."""
    if (directory / "e2e.test").exists():
        return
    tree = source_tree(directory)
    bindata = "k8s.io/kubernetes/vendor/github.com/go-bindata/go-bindata/go-bindata"
    _go(directory, "install", bindata)
    for output, inputs in BINDATA.items():
        (tree / output).parent.mkdir(parents=True, exist_ok=True)
        options = ("-nometadata", "-o", output, "-pkg", "generated", "-ignore", r"\.(jpg|png|md)$")
        _run([str(directory / "go/bin/go-bindata"), *options, *inputs], tree)
    _go(directory, "build", "-o", str(directory / "ginkgo"), GINKGO)
    _go(directory, "test", "-vet=off", "-c", "-o", str(directory / "e2e.test"), "./test/e2e")


def source_lists(apt: Path) -> dict[str, str]:
    """Return the machine's apt repository lists, changed to source packages. See sources.list(5)."""
    lists = [
        file for file in (apt / "sources.list", *sorted((apt / "sources.list.d").glob("*"))) if file.is_file()
    ]
    found = {}
    for file in lists:
        text = file.read_text()
        if file.suffix == ".sources":
            found[file.name] = re.sub(r"(?m)^Types:.*$", "Types: deb-src", text)
        elif file.suffix == ".list":
            lines = [re.sub(r"^deb(-src)?\s", "deb-src ", line) for line in text.splitlines()]
            found[file.name] = "".join(f"{line}\n" for line in dict.fromkeys(lines))
    return found


def _build_busybox(directory: Path, binary: Path) -> None:
    """Build busybox with its upstream default configuration.

    In Debian's build, the shell drops variables such as `data-1`, and nc lacks -z and -u.
    """
    tree = directory / "busybox-source"
    shutil.rmtree(tree, ignore_errors=True)
    _unpack(directory, "busybox", tree)
    _run(["make", "--silent", "defconfig"], tree)
    config = (tree / ".config").read_text()
    (tree / ".config").write_text(config.replace("# CONFIG_STATIC is not set", "CONFIG_STATIC=y"))
    _run(["make", "--silent", f"--jobs={os.cpu_count()}", "busybox"], tree)
    shutil.copy(tree / "busybox", binary)


def _unpack(directory: Path, package: str, tree: Path) -> None:
    """Download and unpack a Debian source package without changing the machine's apt configuration."""
    apt = directory / "apt"
    (apt / "lists/partial").mkdir(parents=True, exist_ok=True)
    (apt / "parts").mkdir(exist_ok=True)
    for name, text in source_lists(Path("/etc/apt")).items():
        (apt / "parts" / name).write_text(text)
    options = [
        "Dir::Etc::sourcelist=-",
        f"Dir::Etc::sourceparts={apt}/parts",
        f"Dir::State::lists={apt}/lists",
    ]
    flags = [part for option in options for part in ("-o", option)]
    _run(["apt-get", *flags, "update", "-qq"], apt)
    _run(["apt-get", *flags, "source", "-qq", "--download-only", package], apt)
    (archive,) = apt.glob(f"{package}_*.orig.tar.*")
    tree.mkdir(parents=True)
    _run(["tar", "xf", str(archive), "--strip-components=1", "-C", str(tree)], apt)


def _go(directory: Path, subcommand: str, *args: str) -> None:
    env = {
        "PATH": f"{GO}:/usr/bin:/bin",
        "HOME": str(directory),
        "GOPATH": str(directory / "go"),
        "GO111MODULE": "off",
        "GOCACHE": str(directory / "cache"),
        "CGO_ENABLED": "0",
        "GOGC": "400",
    }
    _run([str(GO / "go"), subcommand, *FAST_BUILD, *args], directory / "go" / TREE, env)


def _run(command: list[str], folder: Path, env: dict[str, str] | None = None) -> None:
    assert shutil.which(command[0]), f"{command[0]} is not installed"
    subprocess.run(command, cwd=folder, env=env, check=True)
