"""Finds credentials in the order of the AWS tools, but with the variables of a login.

botocore's own chain reads the process's environment, which all stores and the programs of hooks share.
"""

import subprocess
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from botocore import credentials as boto
from botocore.utils import InstanceMetadataFetcher, resolve_imds_endpoint_mode

from aspenfs.chunks.bucket.logins import STS_ENDPOINT

_WEB_IDENTITY: Final = {
    "web_identity_token_file": "AWS_WEB_IDENTITY_TOKEN_FILE",
    "role_arn": "AWS_ROLE_ARN",
    "role_session_name": "AWS_ROLE_SESSION_NAME",
}


class _Process(subprocess.Popen[bytes]):
    """A running `credential_process` of an AWS profile. All requests wait for it, so it is killed if it
    hangs.
    """

    def __init__(self, command: list[str], *, timeout_s: float, **options: Any) -> None:
        super().__init__(command, **options)
        self._timeout_s = timeout_s

    def communicate(self, input: Any = None, timeout: float | None = None) -> tuple[bytes, bytes]:
        with self:
            try:
                return super().communicate(input, self._timeout_s)
            finally:
                self.kill()


def resolver(session: Any, environ: Mapping[str, str], region: str, timeout_s: float) -> Any:
    """Builds the `credential_provider` component of a botocore session. `timeout_s` limits a
    credential_process.
    """
    profile = session.get_config_variable("profile") or "default"
    builder = boto.ProfileProviderBuilder(session, cache={}, region_name=region)
    popen = partial(_Process, env=environ, timeout_s=timeout_s)

    def sts(service: str, **options: Any) -> Any:
        return session.create_client(service, region, endpoint_url=environ.get(STS_ENDPOINT), **options)

    def config() -> Any:
        return session.full_config

    def web_identity(name: str, load: Any) -> Any:
        return boto.AssumeRoleWithWebIdentityProvider(load, sts, name, disable_env_vars=True)

    def with_variables() -> Any:
        values = {key: environ[name] for key, name in _WEB_IDENTITY.items() if environ.get(name)}
        return {"profiles": {profile: config()["profiles"].get(profile, {}) | values}}

    class Profiles:
        """Builds the credential providers of a profile, also for the source_profile of a role."""

        def providers(self, profile_name: str, disable_env_vars: bool = False) -> list[Any]:
            replacements = (
                web_identity(profile_name, config if disable_env_vars else with_variables),
                boto.ProcessProvider(profile_name, config, popen),
            )
            by_method = {provider.METHOD: provider for provider in replacements}
            return [by_method.get(provider.METHOD, provider) for provider in builder.providers(profile_name)]

    keys = boto.EnvProvider(environ)
    container = boto.ContainerProvider(environ)
    machine = boto.InstanceMetadataProvider(_metadata_fetcher(session, environ))
    sources = boto.CanonicalNameCredentialSourcer([keys, container, machine])
    role = boto.AssumeRoleProvider(
        config, sts, {}, profile, credential_sourcer=sources, profile_provider_builder=Profiles()
    )
    legacy = boto.OriginalEC2Provider(environ), boto.BotoProvider(environ)
    return boto.CredentialResolver([keys, role, *Profiles().providers(profile), *legacy, container, machine])


def _metadata_fetcher(session: Any, environ: Mapping[str, str]) -> Any:
    setting = session.get_config_variable
    config = {name: setting(name) for name in ("ec2_metadata_service_endpoint", "ec2_metadata_v1_disabled")}
    return InstanceMetadataFetcher(
        setting("metadata_service_timeout"),
        setting("metadata_service_num_attempts"),
        env=environ,
        config={**config, "ec2_metadata_service_endpoint_mode": resolve_imds_endpoint_mode(session)},
    )
