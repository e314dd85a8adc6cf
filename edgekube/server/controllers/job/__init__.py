"""The Job controller, which runs pods until enough of them have succeeded.

`controller` reads the caches and applies the changes that `plan` decides on. `plan` uses `pod_tracking` to
count finished pods and `outcome` to decide whether the Job has succeeded or failed. Start with `plan`.
"""
