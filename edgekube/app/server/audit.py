"""Builds the audit log from a server's options."""

from edgekube.apiserver.audit.auditor import Auditor
from edgekube.apiserver.audit.log_backend import LogBackend, LogFile
from edgekube.apiserver.audit.policy import EVERYTHING, InvalidAuditPolicy, policy_of
from edgekube.config.options import ServerOptions
from edgekube.lib.formats import yaml


def auditor(options: ServerOptions) -> Auditor | None:
    """Return what notes requests, None without a log; raises InvalidAuditPolicy, OSError."""
    if options.audit_log_path is None:
        return None
    policy = EVERYTHING
    if options.audit_policy_file is not None:
        try:
            policy = policy_of(yaml.load(options.audit_policy_file.read_text()))
        except yaml.YamlError as error:
            raise InvalidAuditPolicy(f"audit policy: {error}") from error
    file = LogFile(
        path=options.audit_log_path, size=options.audit_log_maxsize << 20, kept=options.audit_log_maxbackup
    )
    return Auditor(policy, LogBackend(file))
