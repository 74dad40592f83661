"""No name is issued that may stand for one which the issuer's constraints exclude."""

import pytest
from cryptography import x509

from aspenfs import errors
from aspenfs.features.secrets.core.pki import constraints


@pytest.mark.parametrize("excluded", ["secret.example.com", "Secret.Example.COM"])
def test_a_wildcard_that_matches_an_excluded_name_is_refused(excluded: str) -> None:
    def check(name: str) -> None:
        limits = constraints.from_request({"excluded_dns_domains": [excluded]})
        assert limits is not None
        constraints.check(x509.SubjectAlternativeName([x509.DNSName(name)]), [limits])

    for allowed in ("example.com", "www.example.com", "*.www.example.com", "*.com", "w*.example.com"):
        check(allowed)
    for refused in ("*.example.com", "s*.example.com"):
        with pytest.raises(errors.InvalidArgument, match="name constraints"):
            check(refused)


@pytest.mark.parametrize("side", ["permitted", "excluded"])
@pytest.mark.parametrize("uri", ["urn:a", "https://[@secret.example.com/"])
def test_a_uri_without_a_readable_host_is_refused(side: str, uri: str) -> None:
    limits = constraints.from_request({f"{side}_uri_domains": ["secret.example.com"]})
    assert limits is not None
    with pytest.raises(errors.InvalidArgument, match="name constraints"):
        constraints.check(x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)]), [limits])


def test_an_other_name_of_an_excluded_type_is_refused() -> None:
    excluded, free = (x509.OtherName(x509.ObjectIdentifier(oid), b"\x0c\x01a") for oid in ("1.2.3", "1.2.4"))
    limits = x509.NameConstraints(None, [excluded, x509.RFC822Name("example.com")])
    constraints.check(x509.SubjectAlternativeName([free, x509.RFC822Name("a@example.org")]), [limits])
    with pytest.raises(errors.InvalidArgument, match="name constraints"):
        constraints.check(x509.SubjectAlternativeName([excluded]), [limits])
