"""Faults of the proxy that make a real store answer like a provider whom the tests cannot reach.

They follow the providers' documentation, and public reports where it is silent or differs.
"""

import re
from contextlib import closing
from urllib.parse import parse_qsl, urlsplit

from aspenfs.chunks.bucket.session import make_client
from tests.support.object_store.proxy import Answer, Fault, Request, error, healthy
from tests.support.object_store.servers import LOGIN, Server

_NOT_IMPLEMENTED = error(501, "NotImplemented")


def like_b2(request: Request) -> Answer | None:
    """Backblaze B2 has no conditional writes."""
    return (_NOT_IMPLEMENTED if "If-None-Match" in request.headers else healthy)(request)


def like_r2(status: int) -> Fault:
    """Cloudflare R2 has no versions, and its lock keeps each object that is written through this fault.

    Its documentation gives the `status` 403 for that, and its users report 409.
    """
    locked_paths = set()

    def answer(request: Request) -> Answer | None:
        if re.search(r"[?&](versions|versionId|object-lock)", request.path):
            return _NOT_IMPLEMENTED(request)
        if request.method != "GET" and request.path in locked_paths:
            return error(status, "ObjectLockedByBucketPolicy")(request)
        if request.method == "PUT":
            locked_paths.add(request.path)
        return request.forward()

    return answer


def like_google(store: Server) -> Fault:
    """Google Cloud Storage has generations in place of versions, and refuses its own headers beside S3's."""

    def answer(request: Request) -> Answer | None:
        url = urlsplit(request.path)
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        if "versionId" in query or any(name.lower().startswith("x-goog-") for name in request.headers):
            return error(400, "InvalidArgument")(request)
        if "generation" in query:
            _, bucket, key = url.path.split("/", 2)
            with closing(make_client(store.address(""), LOGIN, 30)) as client:
                version = client.s3.get_object(Bucket=bucket, Key=key, VersionId=query["generation"])
                return Answer(200, {}, b"").with_body(version["Body"].read())
        forwarded = request.forward()
        return forwarded.with_body(_as_generations(forwarded.body)) if "versions" in query else forwarded

    return answer


def _as_generations(body: bytes) -> bytes:
    text = body.decode()
    for marker in re.findall("<DeleteMarker>.*?</DeleteMarker>", text):
        key = re.search("<Key>.*?</Key>", marker)[0]
        time = re.search("<LastModified>(.*?)<", marker)[1]
        text = text.replace(marker, "").replace(key, f"{key}<DeletedTime>{time}</DeletedTime>")
    for s3_tag, own_tag in (
        ("ListVersionsResult", "ListBucketResult"),
        ("NextKeyMarker", "NextMarker"),
        ("NextVersionIdMarker", "NextGenerationMarker"),
        ("VersionId", "Generation"),
    ):
        text = re.sub(rf"(</?){s3_tag}\b", rf"\1{own_tag}", text)
    return text.encode()
