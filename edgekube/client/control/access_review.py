"""Check with a SubjectAccessReview whether a user has a permission."""

from edgekube.api.resource import Resource, Scope
from edgekube.api.types import authorization_v1 as authorization
from edgekube.client.typed import Client

REVIEWS = Resource(
    "authorization.k8s.io",
    "v1",
    "SubjectAccessReview",
    "subjectaccessreviews",
    authorization.SubjectAccessReview,
    scope=Scope.CLUSTER,
)


async def is_allowed(client: Client, spec: authorization.SubjectAccessReviewSpec) -> bool:
    """Return whether the API server would authorize the request that `spec` describes."""
    review = await client.create(REVIEWS, authorization.SubjectAccessReview(spec=spec))
    return bool(review.status and review.status.allowed)
