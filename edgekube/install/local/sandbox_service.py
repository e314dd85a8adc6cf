"""Run the cluster of `edgekube up`, in its own Linux namespaces, as a systemd service."""

import contextlib
import signal
import threading
from pathlib import Path

from edgekube.agent.kubelet.shutdown import MARKER
from edgekube.client import kubeconfig
from edgekube.client.errors import KubeconfigError
from edgekube.config.options import UpOptions
from edgekube.config.paths import NODE_RUN, ServerPaths
from edgekube.host.service.service_notify import ServiceNotifier
from edgekube.install.local import health, sandbox, up


def run(options: UpOptions) -> int:
    """Run the cluster of `edgekube up` until SIGTERM, and return the exit code.

    The systemd watchdog is notified for as long as the cluster's API server responds.

    Raises:
        UpError: The cluster cannot be started.
    """
    notifier = ServiceNotifier.from_environment()
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    up.start_supervisor(options)
    notifier.send("READY=1", f"STATUS=logs are in {options.data_dir / 'logs'}")
    while (machine := sandbox.find(options.run_dir, options.name)) and not stopping.wait(notifier.period):
        if any(each.files.last_exit() for each in health.supervised_services(options)):
            # The supervisor is already restarting that process. A restart of the sandbox would end all pods.
            notifier.send("WATCHDOG=1")
            continue
        with contextlib.suppress(KubeconfigError, up.UpError):
            up.Api(kubeconfig.load((ServerPaths(options.data_dir / "server").kubeconfig,))).call(
                "GET", "/livez"
            )
            notifier.send("WATCHDOG=1")
    if machine is not None:
        # The pods cannot outlive the sandbox, so this marker makes the agent stop them gracefully first.
        with contextlib.suppress(OSError):
            Path(f"/proc/{machine.pid}/root{NODE_RUN}", MARKER).touch()
    up.down(options, print)
    return 0 if stopping.is_set() else 1
