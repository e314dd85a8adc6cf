"""Dynamic resource allocation: ResourceSlices of boards, and the life of ResourceClaims."""
