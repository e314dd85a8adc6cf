"""The problems of workloads whose nodes cannot provide an image."""

from edgekube.lib.problems.entry import (
    Entry,
)

ENTRIES = {
    "InvalidImageName": Entry(
        summary="has an invalid image name",
        remedy="Correct the image name. It has the form REGISTRY/NAME:TAG, with the name in lowercase. Show "
        "the pod:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "ImageNotFound": Entry(
        summary="needs an image that its registry does not have",
        remedy="Push the image, or correct its name or tag. For a Deployment, run kubectl set image "
        "deployment/NAME CONTAINER=IMAGE. Show the pod's containers and events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "ImageAccessDenied": Entry(
        summary="may not pull its image",
        remedy="Check the image name, because registries also deny access to names that do not exist. For a "
        "private image, add or correct the pod's imagePullSecrets. Show the pod's events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "ImageNotImported": Entry(
        summary="needs an image that is not on its node",
        remedy="Import the image on the node with edgekube image import, or change the imagePullPolicy. "
        "Show the pod and its node:",
        command="kubectl -n {namespace} get {target} -o wide",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "ImageWrongArchitecture": Entry(
        summary="has an image for another processor",
        remedy="Build the image for the node's architecture, such as linux/arm64, or select other nodes. "
        "List their architectures:",
        command="kubectl get nodes -L kubernetes.io/arch",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "ImagePullDeferred": Entry(
        summary="is waiting for a data budget to pull its image",
        remedy="Wait until the budget or the metered hours allow the pull, raise the budget, or import the "
        "image on the node. Show the node:",
        command="kubectl describe node {node}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "ImageDiskFull": Entry(
        summary="has no disk space for its image",
        remedy="Free disk space on the node, or give it a larger disk. Show the node's disk usage:",
        command="kubectl get boards {node}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "RegistryRateLimited": Entry(
        summary="has reached the pull limit of its registry",
        remedy="Wait until the limit resets, log in to the registry with a pull Secret, or use a mirror. "
        "Show the pod's events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "RegistryUntrusted": Entry(
        summary="cannot establish TLS with its registry",
        remedy="Add the registry's CA, or its http:// endpoint, to registries.yaml on the node. Also check "
        "the node's clock. Show the pod's events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "RegistryUnreachable": Entry(
        summary="cannot reach its registry",
        remedy="Check the registry's address, and the node's DNS and internet access. Without them, import "
        "the image on the node. Show the pod's events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "ImagePullFailed": Entry(
        summary="cannot pull its image",
        remedy="Check the image name, the pull Secret and the node's registry access. Show the pod's events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
}
