"""Create the API server's auditor from the server options."""

from edgekube.apiserver.audit.auditor import Auditor
from edgekube.apiserver.audit.log_backend import LogBackend, LogFile
from edgekube.apiserver.audit.policy import DEFAULT_POLICY, InvalidAuditPolicy, policy_of
from edgekube.config.options import ServerOptions
from edgekube.lib.formats import yaml


def auditor(options: ServerOptions) -> Auditor | None:
    """Return the auditor that logs API requests, or None if audit logging is disabled.

    Raises:
        InvalidAuditPolicy: The audit policy file is invalid.
        OSError: The policy file or the log file cannot be opened.
    """
    if options.audit_log_path is None:
        return None
    policy = DEFAULT_POLICY
    if options.audit_policy_file is not None:
        try:
            policy = policy_of(yaml.load(options.audit_policy_file.read_text()))
        except yaml.YamlError as error:
            raise InvalidAuditPolicy(f"audit policy: {error}") from error
    file = LogFile(
        path=options.audit_log_path,
        size=options.audit_log_maxsize,
        max_backups=options.audit_log_maxbackup,
    )
    return Auditor(policy, LogBackend(file))
