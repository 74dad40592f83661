"""Translates between S3's versions and Google Cloud Storage's generations (its XML API, "List objects").

Google lists versions under other tags, and has no delete markers. A header asks for S3's tags, but Google is
reported to refuse its own headers in a request that is signed as for Amazon. So botocore gets a rewritten
listing. Its version ids are marked, since a GET must name them in the parameter `generation`.
"""

import re
from typing import Any, Final

_TAGS: Final = {  # Google's, and those of S3
    b"ListBucketResult": b"ListVersionsResult",
    b"NextMarker": b"NextKeyMarker",
    b"NextGenerationMarker": b"NextVersionIdMarker",
    b"Generation": b"VersionId",
}
_VERSION: Final = re.compile(rb"<Version>.*?</Version>", re.DOTALL)
_FIELD: Final = re.compile(rb"<(Key|DeletedTime)>([^<]*)<")
_DELETE_MARKER: Final = (
    b"<DeleteMarker><Key>%b</Key><LastModified>%b</LastModified><IsLatest>true</IsLatest></DeleteMarker>"
)


def as_s3_listing(body: bytes) -> bytes:
    """Returns a page of Google's versions as S3 would have sent it."""
    # By name: when its last version stopped being the current one, or None if it still is.
    deleted_times: dict[bytes, bytes | None] = {}
    for version in _VERSION.findall(body):
        fields = dict(_FIELD.findall(version))
        if deleted_times.get(fields[b"Key"], b"") is not None:
            deleted_times[fields[b"Key"]] = fields.get(b"DeletedTime")
    markers = b"".join(_DELETE_MARKER % (name, time) for name, time in deleted_times.items() if time)
    body = body.replace(b"</ListBucketResult>", markers + b"</ListBucketResult>")
    for own_tag, s3_tag in _TAGS.items():
        body = re.sub(rb"(</?)%b\b" % own_tag, rb"\g<1>" + s3_tag, body)
    return body.replace(b"<VersionId>", b"<VersionId>generation-")


def name_generation(request: Any, **_: object) -> None:
    """Makes a GET for a version of such a listing ask for its generation."""
    request.url = request.url.replace("?versionId=generation-", "?generation=")
