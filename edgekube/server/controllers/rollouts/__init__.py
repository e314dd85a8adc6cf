"""Updates the pods of DaemonSets, Deployments and StatefulSets by downloading first, and in waves.

This package is not a controller of its own. Each of the three workload controllers describes its workload
as a `workload.Workload` and passes it to `reconciler.RolloutReconciler` before it creates or deletes pods.
Only one task therefore changes a workload's pods at a time.

- If the workload names a RolloutPolicy, `plan` decides which revision each node must run. It uses `members`
  to find the failed and offline nodes, `budget` to weigh them, `waves` to group the nodes, and `steps` to
  move each pod toward its revision. `health` and `pings` collect the evidence.
  `progress` and `summary` compute the StagedRollout's status, which is the only durable state.
- Otherwise, `download_first` only delays the update of pods until their images are there.

Before that, `contents` makes the ConfigMaps and Secrets of a workload with a policy a part of its revisions.
`placement` checks each step with `fit`, which applies the scheduler's filters. `recreation` records what a
new pod inherits from a deleted one. `history` and `outcome` report the decisions.

`images` fixes the image digests of each revision, and `download_pods` prepares the node to which a pod moves.
`host_changes` has the additional rules for the DaemonSet that changes the machines themselves.

Read `edgekube.api.edge.pod_rollouts` first for the contract with the nodes, and then `plan`.
"""
