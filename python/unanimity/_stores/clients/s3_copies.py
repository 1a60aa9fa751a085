"""Copies of prepared uploads, for S3 servers that automatically remove incomplete uploads.

MinIO removes them after a day, but a vote must remain valid for longer. The content is therefore
first stored as an ordinary object under a reserved key, and the server fills the upload from that
object. If the upload has expired by commit time, a new one is filled the same way. Invariant: a
copy is removed only after its transaction has been applied or aborted.
"""

from __future__ import annotations

import base64
import re
from importlib import import_module
from typing import Any, BinaryIO

from ..._base.log import logger
from ..refusals import status_of

_LOG = logger("unanimity.stores")
_FOLDER = ".unanimity-staged/"
_COPY = re.compile(rf"{re.escape(_FOLDER)}[0-9a-f]{{32}}\Z")
# The deployment id, the upload id and, in later releases, a timestamp.
_MINIO_UPLOAD = re.compile(rb"[0-9a-f-]{36}\.[0-9a-f-]{36}(x\d+)?")
_PART_BYTES = 8 << 20
_PARTS_MAX = 10_000
_MISSING = 404
# A permission is missing, or the bucket uses object locking.
_UNDELETABLE = (400, 403, 405)


def part_size(size: int) -> int:
    """Return the part size for an object of this size."""
    return max(_PART_BYTES, -(-size // _PARTS_MAX))


def is_copy(key: str) -> bool:
    """Whether a key belongs to a copy, even one made by a store with a different prefix."""
    return _COPY.search(key) is not None


def is_minio(upload: dict[str, Any]) -> bool:
    """Whether this upload was created by MinIO. A proxy may have replaced the `Server` header."""
    server = upload.get("ResponseMetadata", {}).get("HTTPHeaders", {}).get("server", "")
    try:
        decoded = base64.urlsafe_b64decode(upload["UploadId"] + "==")
    except ValueError:
        decoded = b""
    return "minio" in server.lower() or _MINIO_UPLOAD.fullmatch(decoded) is not None


class Copy:
    """The copy of the upload that has a given marker."""

    def __init__(self, client: Any, bucket: str, prefix: str, mark: str) -> None:
        """Compute the copy's key. No request is sent."""
        self._client = client
        self._address = {"Bucket": bucket, "Key": f"{prefix}{_FOLDER}{mark}"}

    def store(self, content: BinaryIO, content_type: str | None) -> None:
        """Upload the content."""
        transfer = import_module("boto3.s3.transfer")
        self._client.upload_fileobj(
            content,
            **self._address,
            ExtraArgs={"ContentType": content_type} if content_type else None,
            Config=transfer.TransferConfig(use_threads=False),
        )

    def head(self) -> dict[str, Any] | None:
        """Return the copy's size, content type and version, or None if it does not exist."""
        try:
            found: dict[str, Any] = self._client.head_object(**self._address)
        except self._client.exceptions.ClientError as error:
            if status_of(error) != _MISSING:
                raise
            return None
        return found

    def fill(self, upload: dict[str, str], size: int) -> list[dict[str, Any]]:
        """Copy the content into an upload on the server, and return the list of parts."""
        if size == 0:
            # A byte range cannot be empty.
            answer = self._client.upload_part(**upload, PartNumber=1, Body=b"")
            return [{"PartNumber": 1, "ETag": answer["ETag"]}]
        parts, step = [], part_size(size)
        for number, start in enumerate(range(0, size, step), 1):
            # S3 accepts a range only for large objects.
            last = min(start + step, size) - 1
            span = {"CopySourceRange": f"bytes={start}-{last}"} if size > step else {}
            answer = self._client.upload_part_copy(
                **upload, PartNumber=number, CopySource=self._address, **span
            )
            parts.append({"PartNumber": number, "ETag": answer["CopyPartResult"]["ETag"]})
        return parts

    def remove(self) -> None:
        """Delete the copy, including its version. If access is denied, only log a warning."""
        try:
            if (found := self.head()) is not None:
                version = {"VersionId": found["VersionId"]} if found.get("VersionId") else {}
                self._client.delete_object(**self._address, **version)
        except self._client.exceptions.ClientError as error:
            if status_of(error) not in _UNDELETABLE:
                raise
            _LOG.warning(
                "the staged copy %s could not be deleted from the bucket '%s': %s",
                self._address["Key"],
                self._address["Bucket"],
                error,
                extra={"coordination_id": None, "store": None, "code": None},
            )
