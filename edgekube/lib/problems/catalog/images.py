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
        remedy="Push the image, or correct its name or tag in your manifest or with kubectl -n {namespace} "
        "set image {kind}/{name} {container}=IMAGE. Show the pod's events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "ImageNotPushed": Entry(
        summary="needs an image that was not pushed to its namespace",
        remedy="Correct the image's name or tag, or push it from the computer that has it:",
        command="edgekube image push {image} -n {namespace}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "ImageInOtherNamespace": Entry(
        summary="was pushed to another namespace",
        remedy="Each namespace has its own images. Push the image again from the computer that has it:",
        command="edgekube image push {image} -n {destination}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "PushedImageUnavailable": Entry(
        summary="cannot download its pushed image from a server",
        remedy="Check that node {node} can reach the servers. If they have lost the image, push it again:",
        command="edgekube image push {image} -n {namespace}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "PullSecretMissing": Entry(
        summary="needs a pull Secret that does not exist",
        remedy="Create it with kubectl create secret docker-registry, or correct its name in "
        "imagePullSecrets. List the existing Secrets:",
        command="kubectl -n {namespace} get secrets",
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
        remedy="Change the imagePullPolicy, or push the image from the computer that has it:",
        command="edgekube image push {image} -n {namespace}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "ImageWrongArchitecture": Entry(
        summary="has an image for another processor",
        remedy="Build the image with --platform linux/{architecture} for node {node}, or select other nodes. "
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
    "ImageMemoryLow": Entry(
        summary="has too little memory to unpack its image",
        remedy="Move other pods off the node, or build the image with gzip and fewer files. "
        "If the node or the namespace has too many layers, delete the pods whose images have the most. "
        "Show the pod's events:",
        command="kubectl -n {namespace} describe {target}",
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
    "RegistryAddressForbidden": Entry(
        summary="uses a registry that leads to an internal address",
        remedy="If you trust the registry, add it to registries.yaml on the node. Show the pod's events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "RegistryUnreachable": Entry(
        summary="cannot reach its registry",
        remedy="Check the registry's address, and the DNS and internet access of node {node}. If you have "
        "built the image, or the node has no internet access, push it to this namespace:",
        command="edgekube image push {image} -n {namespace}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "ImageTagMoved": Entry(
        summary="has an image whose tag has changed in the registry",
        remedy="Start a new rollout, which uses the image that the tag points to now:",
        command="kubectl -n {namespace} rollout restart {kind}/{name}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "UpdateDownloadOverdue": Entry(
        summary="has waited too long for the images of its update",
        remedy="Check the connection, the metered hours and the budgets of the node, or undo the update. The "
        "old pod keeps running. Show the node:",
        command="kubectl describe node {node}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "ImagePullFailed": Entry(
        summary="cannot pull its image",
        remedy="Check the image name, the pull Secret and the node's registry access. Show the pod's events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
}
