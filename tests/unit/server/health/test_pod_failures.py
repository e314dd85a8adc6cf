"""Tests under which name the problem of a pod is reported."""

from msgspec.structs import replace

from edgekube.lib.problems import Subject
from edgekube.server.controllers.rollouts.download_pods import download_pod
from edgekube.server.health.pod_failures import workload_of
from tests.support.rollout_states import pod, workload


def test_failure_of_a_download_pod_is_not_blamed_on_the_working_pod():
    old = pod("a")
    download = download_pod(workload([old]), old, new=pod("b", "new"), node="b")
    named = replace(download, metadata=replace(download.metadata, name="download-1"))
    assert workload_of(named) == Subject("Pod", old.metadata.namespace, "download-1")
