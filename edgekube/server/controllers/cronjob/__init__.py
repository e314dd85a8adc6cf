"""The CronJob controller, which creates Jobs on a schedule.

`controller` reads a CronJob and its Jobs from the caches. `plan` decides whether a new Job must start and
which finished Jobs to delete. Start with `plan`.
"""
