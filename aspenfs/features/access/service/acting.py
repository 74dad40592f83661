"""Names the caller in the record of an administrative act that both the control socket and HTTP offer."""

from aspenfs.features.access.core.audit.acts import by_process
from aspenfs.features.access.core.decision import Subject
from aspenfs.features.access.core.router import AccessCore, Authorizer, CallerCredentials


def acting_subject(core: AccessCore, by: CallerCredentials, authorizer: Authorizer) -> Subject:
    """Returns a token's subject, or that of a local process, whose record names the user behind sudo."""
    if by.token is None and by.uid is not None and by.gid is not None:
        return by_process(core.local.subject(by.uid, by.gid), by.pid)
    return authorizer.subject
