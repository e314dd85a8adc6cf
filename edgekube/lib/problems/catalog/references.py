"""Problems of the permissions, the configuration and the volumes that an object refers to."""

from edgekube.lib.problems.entry import Entry, Fix

_EDIT = "kubectl -n {namespace} edit {kind}/{name}"
_PATCH_VOLUME = "kubectl patch persistentvolume/{volume} --type=merge -p "
_ACCESS = "pods.md#an-app-lacks-a-permission"
_CLAIM = "pods.md#a-volume-claim-stays-pending"
_INPUTS = "pods.md#an-app-runs-without-its-configuration-or-data"

ENTRIES = {
    "PermissionMissing": Entry(
        is_external=True,
        summary="keeps getting 403 Forbidden from the API server",
        # The pod chooses what it requests, so the command must not grant that.
        remedy="If the app should have this permission, correct its serviceAccountName, its Role, or the "
        "name and namespace in its RoleBinding. The cluster scope needs a ClusterRoleBinding. "
        "List the bindings:",
        command="kubectl -n {namespace} get rolebindings -o wide",
        docs=_ACCESS,
    ),
    "BindingGrantsNothing": Entry(
        severity="Warning",
        summary="grants nothing",
        remedy="Create the missing object, or delete the binding and apply a corrected manifest.",
        docs=_ACCESS,
    ),
    "ReferenceMissing": Entry(
        severity="Warning",
        summary="refers to something that does not exist",
        remedy="Its next pod cannot start. Create what is missing, or correct the name:",
        command=_EDIT,
        docs=_INPUTS,
        variants={"Optional": Fix("The pod starts without it. A similar name exists, so correct it:", _EDIT)},
    ),
    "ConfigNotApplied": Entry(
        summary="cannot get its new configuration",
        remedy="Its pods keep their previous values. Create what is missing, or remove the limit that the "
        "message names. If a name is wrong, correct it:",
        command=_EDIT,
        docs=_INPUTS,
    ),
    "ConfigDiffers": Entry(
        severity="Warning",
        summary="runs with another configuration or image than the cluster has",
        remedy="Restore that object, or push a working image. To roll out the current values of a ConfigMap "
        "or Secret instead, run:",
        command="edgekube rollout restart {kind}/{name} -n {namespace}",
        docs=_INPUTS,
    ),
    "OverrideUnused": Entry(
        severity="Warning",
        summary="is an override that reaches no pod",
        remedy="An override needs a DaemonSet with a RolloutPolicy, and a node with that name or zone. Add "
        "what is missing, or correct the annotations:",
        command=_EDIT,
        docs=_INPUTS,
    ),
    "SubPathMissing": Entry(
        summary="has an empty directory in place of a file",
        remedy="Set subPath to a key of the object, or to a path in the volume's items:",
        command=_EDIT,
        docs=_INPUTS,
    ),
    "ScriptNotExecutable": Entry(
        summary="runs a mounted script that is not executable",
        remedy="Set the volume's defaultMode, or the mode of its item, to 0755 (493 in decimal):",
        command=_EDIT,
        docs=_INPUTS,
    ),
    "ScriptHasWindowsLineEnds": Entry(
        summary="mounts a script with Windows line ends",
        remedy="Convert the file to LF line ends, for example with dos2unix. Then apply it again, and "
        "restart the pod.",
        docs=_INPUTS,
    ),
    "SecretHasLineBreak": Entry(
        severity="Warning",
        summary="may have a wrongly encoded Secret",
        remedy="Write the value in stringData, or encode it with `echo -n`. Then restart the pod.",
        docs=_INPUTS,
    ),
    "ClaimNotMounted": Entry(
        severity="Warning",
        summary="does not mount its volume",
        remedy="Copy the data out of the container, because a restart deletes it. Then add volumeMounts:",
        command=_EDIT,
        docs=_INPUTS,
    ),
    "VolumeBypassed": Entry(
        severity="Warning",
        summary="is unused, while a claim has received another volume",
        remedy="If the app needs this volume, save the claim's data and remove the volume's claimRef. Then "
        "create the claim again with its volumeName and storageClassName. Show the volume:",
        command="kubectl describe {kind}/{name}",
        docs=_INPUTS,
    ),
    "VolumeMismatch": Entry(
        summary="cannot use its PersistentVolume",
        remedy="Correct the volume, or create the claim again so that it matches. List the volumes:",
        command="kubectl get persistentvolumes -o wide",
        docs=_CLAIM,
    ),
    "VolumeReleased": Entry(
        summary="needs a volume that is reserved for a deleted claim",
        remedy="The volume still has its data. To offer it to any matching claim, run:",
        command=_PATCH_VOLUME + """'{"spec":{"claimRef":null}}'""",
        docs=_CLAIM,
        variants={
            "SameName": Fix(
                "The volume still has its data. Give it to the new claim of the same name:",
                _PATCH_VOLUME + """'{"spec":{"claimRef":{"uid":null}}}'""",
            )
        },
    ),
}
