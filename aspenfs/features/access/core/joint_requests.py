"""Authorizes and audits several writes of Vault's API whose rows are committed in one transaction."""

from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager

from aspenfs.features.access.core.request import JSON, CallerIdentity, SecretsOperation
from aspenfs.features.access.core.router import AccessCore, CallerCredentials
from aspenfs.features.access.core.storage import Commit, GuardedChanges
from aspenfs.features.access.core.target import RequestTarget
from aspenfs.features.access.core.unsealed import SYSTEM, TOKENS, UnsealedCore


@asynccontextmanager
async def joint_requests(
    core: AccessCore, by: CallerCredentials, *requests: tuple[SecretsOperation, str, JSON]
) -> AsyncIterator[CallerIdentity]:
    """Yields the identity of a local caller who may send all `requests`, and records each with the outcome of
    the enclosed work. Raises Sealed or AccessDenied.
    """
    if core.seal.takeover is not None:
        await core.seal.takeover.wait()
    await core.store.barrier()
    await core.seal.prepare()
    who = await core.authorizer(by)
    mounts = core.opened().mounts
    with ExitStack() as records:
        for operation, path, data in requests:
            records.enter_context(who.record(operation, path))
            target = RequestTarget(mounts, await mounts.find(path), path, operation)
            is_new = operation is SecretsOperation.UPDATE and await target.creates()
            target.check(
                who.subject.acl, SecretsOperation.CREATE if is_new else operation, data, 0, who.identity
            )
        yield who.identity
        await core.denials.publish()


def with_system_rows(opened: UnsealedCore, rows: GuardedChanges) -> Commit:
    """Returns a commit for the rows of tokens that also writes `rows` of policies and exports."""
    tokens = opened.storage_of(TOKENS)
    system = opened.storage_of(SYSTEM)
    return lambda changes, expected: tokens.commit_together({tokens: (changes, expected), system: rows})
