"""Computes ResourceQuota usage and decides whether writes fit (pkg/quota/v1 in Kubernetes).

Read `evaluation` first. It selects the evaluator for a resource, computes the additional usage of a write,
and compares it with the quotas of the namespace. `pods` and `claims` compute the usage of individual kinds.
"""
