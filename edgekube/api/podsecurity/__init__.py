"""Implements the Pod Security Standards.

Read `policy` first. It derives a policy from the labels of a Namespace, runs the checks in `baseline` and
`restricted` on a pod, and returns the violations. `inline_volumes` adds an edgekube-specific check for NFS
and iSCSI volumes.

See kubernetes.io/docs/concepts/security/pod-security-standards.
"""
