"""A wildcard must not cover a name that the issuer's constraints exclude."""

import pytest
from cryptography import x509

from aspenfs import errors
from aspenfs.secrets.pki import constraints


@pytest.mark.parametrize("excluded", ["secret.example.com", "Secret.Example.COM"])
def test_a_wildcard_that_matches_an_excluded_name_is_refused(excluded: str) -> None:
    def check(name: str) -> None:
        limits = constraints.asked({"excluded_dns_domains": [excluded]})
        assert limits is not None
        constraints.check(x509.SubjectAlternativeName([x509.DNSName(name)]), [limits])

    for allowed in ("example.com", "www.example.com", "*.www.example.com", "*.com", "w*.example.com"):
        check(allowed)
    for refused in ("*.example.com", "s*.example.com"):
        with pytest.raises(errors.InvalidArgument, match="name constraints"):
            check(refused)
