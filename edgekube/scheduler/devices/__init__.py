"""Allocation of ResourceClaims (kube-scheduler's DynamicResources)."""
