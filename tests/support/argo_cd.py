"""Provides Argo CD's programs from conda-forge, and the API objects without which they do not start.

The package has one binary, which runs the component that the variable ARGOCD_BINARY_NAME selects, such as
`argocd-application-controller` or `argocd-repo-server`. It contains no manifests.
"""

from pathlib import Path

from tests.support import conda_forge
from tests.support.schemaless_crds import schemaless_crd

PACKAGE = "argocd-cli==3.4.3"
NAMESPACE = "argocd"
API_VERSION = "argoproj.io/v1alpha1"


def program() -> Path:
    """Return the path of the cached binary."""
    return conda_forge.install(PACKAGE) / "bin/argocd"


def definitions() -> list[dict]:
    """Return Argo CD's CRDs. Argo CD writes the status of the first two through the main resource."""
    return [
        schemaless_crd("Application", API_VERSION, has_status_subresource=False),
        schemaless_crd("AppProject", API_VERSION, has_status_subresource=False),
        schemaless_crd("ApplicationSet", API_VERSION),
    ]


def settings() -> list[dict]:
    """Return the namespace, default settings, and a project that allows everything. Create the CRDs first."""
    project = {
        "sourceRepos": ["*"],
        "destinations": [{"server": "*", "namespace": "*"}],
        "clusterResourceWhitelist": [{"group": "*", "kind": "*"}],
    }
    return [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}},
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": _metadata("argocd-cm")},
        {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": _metadata("argocd-secret"),
            "stringData": {"server.secretkey": "only-for-tests"},
        },
        {"apiVersion": API_VERSION, "kind": "AppProject", "metadata": _metadata("default"), "spec": project},
    ]


def _metadata(name: str) -> dict:
    # Argo CD ignores ConfigMaps without this label.
    return {"name": name, "namespace": NAMESPACE, "labels": {"app.kubernetes.io/part-of": "argocd"}}
