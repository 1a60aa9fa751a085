"""`S3Store`: the objects of a bucket in S3 or a compatible service.

A put is sent before the vote as a multipart upload, which stays invisible until the commit
completes it. Invariants: an upload is recorded in the staging area before it receives content, so
that an abort can remove it; a completed object carries its upload's marker, so that a repeated
commit recognizes it. For servers that expire uploads, `s3_copies` keeps a copy of the content.
"""

from __future__ import annotations

import io
import os
import uuid
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, BinaryIO, TypeVar

from ..._base.batches import batches
from ..._base.extras import needed
from ..._base.formatting import count_of
from ..._base.module_names import keep_module_name
from ..._exceptions import ConfigError
from ..lazy_client import Client, checked_text
from ..operations import AddOperation, ObjectOperations
from ..refusals import status_of
from ..staged.area import Change, Refused, StagedDataLost
from ..staged.duties import note_nothing
from ..staged.store import StagedStore, change_of, key_of
from .s3_copies import Copy, is_copy, is_minio, part_size

_MARK = "unanimity"
_DELETES_PER_REQUEST = 1000
_MISSING = ("404", "NoSuchKey", "NotFound")
_FORBIDDEN = ("403", "AccessDenied", "Forbidden")
_KEY_BYTES_MAX = 1024
# Servers that store objects as files allow 255 bytes per path segment, minus their own suffix.
_USUAL_SEGMENT_BYTES = 200
# Each object needs its own request. This concurrency limit fits the client's connection pool.
_CONCURRENCY = 8

# Returned by S3-compatible services that do not support versioning.
_UNKNOWN_REQUEST = ("NotImplemented", "MethodNotAllowed")
# The credentials lack the permission, or the version is locked.
_UNDELETABLE = ("AccessDenied", "InvalidRequest", "MethodNotAllowed")

_Item = TypeVar("_Item")
_Answer = TypeVar("_Answer")


class S3Store(StagedStore):
    """An object store backed by a bucket in S3, MinIO or a compatible service.

    Supports put, delete and check. A value is bytes or a str. To upload a local file, pass its path
    to `put` as `file`, instead of a `value`. The file's content is then not stored in the journal.
    A put can also have a `content_type`.

    Args:
        bucket: The name of the bucket.
        name: The name that identifies the store in error and log messages.
        staging: A file path or a PostgreSQL URL, where the store keeps prepared changes until they
            are committed. See `StagedStore`.
        prefix: A string that is prepended to each of your keys to form the object's name in the
            bucket.
        client: An existing boto3 client. By default, one is created from boto3's own settings.
        keeps_copies: Whether the store saves a temporary copy of each prepared object. The store
            prepares a put by starting a multipart upload, and commits by completing it. Some
            servers remove incomplete uploads after a while, and the copy lets the store commit even
            then. By default, this is enabled only for MinIO.

    Examples:
        >>> invoices = S3Store("invoices", staging="invoices.db")
        >>> service = CoordinationService({"invoices": invoices}, journal="memory:")
        >>> async def store(path):
        ...     async with service.transaction() as tx:
        ...         tx.on(invoices).put("2030/1.pdf", file=path)
    """

    _prepares_once = True

    def __init__(
        self,
        bucket: str,
        name: str = "s3",
        *,
        staging: str | os.PathLike[str],
        prefix: str = "",
        client: Any = None,
        keeps_copies: bool | None = None,
    ) -> None:
        """Create the store. It connects on first use."""
        package = needed("boto3", "S3Store")
        if client is not None and not hasattr(client, "create_multipart_upload"):
            raise ConfigError(
                f"client must be an S3 client from boto3.client('s3'), got {client!r}"
            )
        if keeps_copies is not None and not isinstance(keeps_copies, bool):
            raise ConfigError(f"keeps_copies must be True, False or None, got {keeps_copies!r}")
        self._keeps_copies = keeps_copies
        self._bucket, self._prefix = checked_text(bucket, "bucket"), prefix
        self._client = Client(client, lambda: package.client("s3"), lambda client: client.close())
        self._may_delete = False
        super().__init__(staging, name)

    @property
    def client(self) -> Any:
        """The boto3 client. Use it only to read, and make all changes in transactions."""
        return self._client.get()

    def operations_for(  # type: ignore[override]  # put has a different signature
        self, add: AddOperation
    ) -> ObjectOperations:
        """Return the object whose methods add this store's operations to a transaction.

        You do not call `operations_for` yourself. To get the object, call `tx.on(store)` inside
        `async with service.transaction() as tx`. It has one method for each type of operation that
        this store supports.
        """
        return ObjectOperations(add)

    def read(self, key: str) -> Any:
        """Download the object `key` as bytes, or return None if it does not exist.

        This call blocks. In async code, use `await store.get(key)` instead.
        """
        found = self._response_or_none(self.client.get_object, key)
        return None if found is None else found["Body"].read()

    async def get_text(self, key: str, encoding: str = "utf-8") -> str | None:
        """Download the object `key` as text, or return None if it does not exist."""
        content = await self.get(key)
        return None if content is None else content.decode(encoding)

    def write(self, key: str, value: dict[str, Any]) -> None:
        """Complete the upload that a transaction has prepared for `key`, so the object appears.

        The store calls this when it commits. In application code, use `tx.on(store).put` instead.
        """
        address = self._object_address(key)
        try:
            self.client.complete_multipart_upload(
                **address, UploadId=value["upload"], MultipartUpload={"Parts": value["parts"]}
            )
        except self.client.exceptions.ClientError:
            # Servers differ in the error they return for a completed or missing upload.
            if not self._has_mark(key, value["mark"]):
                if self._has_upload(address, value["upload"]):
                    raise
                self._write_from_copy(key, value)
        if value.get("copy"):
            self._copy(value).remove()

    def _write_from_copy(self, key: str, value: dict[str, Any]) -> None:
        """Recreate a missing upload from its copy."""
        copy = self._copy(value)
        found = copy.head() if value.get("copy") else None
        if found is None:
            raise StagedDataLost(
                f"the upload of {key} no longer exists in the bucket; the upload was aborted by "
                "a lifecycle rule or by another client"
            ) from None
        begun = self._create_upload(key, value["mark"], found.get("ContentType"))
        upload = {**self._object_address(key), "UploadId": begun["UploadId"]}
        parts = copy.fill(upload, found["ContentLength"])
        self.client.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})

    def _copy(self, value: dict[str, Any]) -> Copy:
        return Copy(self.client, self._bucket, self._prefix, value["mark"])

    def delete(self, key: str) -> None:
        """Delete the object `key` from the bucket immediately.

        This bypasses transactions. In application code, use `tx.on(store).delete` instead.
        """
        try:
            self.client.delete_object(**self._object_address(key))
        except self.client.exceptions.ClientError as error:
            # No object can have such a key. MinIO may report this only once the key's folder
            # exists.
            if _code_of(error) != "XMinioInvalidObjectName":
                raise

    def _delete_each(self, keys: list[str]) -> None:
        """Delete objects, in batches of a thousand if the server supports it."""
        for some in batches(keys, _DELETES_PER_REQUEST):
            if len(some) == 1 or not self._delete_batch(some):
                _map_concurrently(self.delete, some)

    def _delete_batch(self, keys: list[str]) -> bool:
        """Delete objects in one request. Returns False if any were not deleted.

        Some servers do not support this request, and some require a Content-MD5 header, which boto3
        omits.
        """
        objects = [{"Key": self._prefix + key} for key in keys]
        try:
            answer = self.client.delete_objects(Bucket=self._bucket, Delete={"Objects": objects})
        except self.client.exceptions.ClientError:
            return False
        return not answer.get("Errors")

    def write_many(self, values: dict[str, Any]) -> None:
        """Complete the uploads that a transaction has prepared for several keys, concurrently.

        The store calls this when it commits. In application code, use `tx.on(store).put` instead.
        """
        _map_concurrently(lambda key: self.write(key, values[key]), list(values))

    def read_keys(self, prefix: str) -> Iterator[str]:
        """Yield the keys of the store's objects that start with `prefix`.

        This generator blocks. In async code, use `list_keys` instead.
        """
        pages = self.client.get_paginator("list_objects_v2")
        for page in pages.paginate(Bucket=self._bucket, Prefix=self._prefix + prefix):
            for one in page.get("Contents", []):
                if not is_copy(one["Key"]):
                    yield one["Key"][len(self._prefix) :]

    def _clean_traces(self, keys: list[str]) -> list[str]:
        """Delete the old versions that a versioned bucket keeps of deleted objects."""
        if not keys or not self._has_versions():
            return []
        kept, reasons = 0, set()
        for key in keys:
            versions, markers = self._versions_of(key)
            if not markers and any(one["IsLatest"] for one in versions):
                # The object has been written again.
                continue
            refused = [self._delete_version(one) for one in versions if not one["IsLatest"]]
            kept += len(refused) - refused.count(None)
            reasons |= {reason for reason in refused if reason}
            if not any(refused):
                # Delete the markers last: without them, an old version would become current again.
                for one in markers:
                    self._delete_version(one)
        if not kept:
            return []
        return [
            f"{count_of(kept, 'older version')} of objects in the bucket '{self._bucket}', which "
            f"could not be deleted ({', '.join(sorted(reasons))}): add a lifecycle rule for "
            "noncurrent versions, or allow s3:DeleteObjectVersion"
        ]

    def _has_versions(self) -> bool:
        try:
            answer = self.client.get_bucket_versioning(Bucket=self._bucket)
        except self.client.exceptions.ClientError as error:
            # If the request is merely denied, assume that the bucket is versioned.
            return _code_of(error) not in _UNKNOWN_REQUEST
        return "Status" in answer

    def _versions_of(self, key: str) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
        """Return the versions and the delete markers of an object."""
        address = self._object_address(key)
        pages = self.client.get_paginator("list_object_versions")
        versions: list[dict[str, Any]] = []
        markers: list[dict[str, Any]] = []
        for page in pages.paginate(Bucket=address["Bucket"], Prefix=address["Key"]):
            for found, name in ((versions, "Versions"), (markers, "DeleteMarkers")):
                found += [one for one in page.get(name, []) if one["Key"] == address["Key"]]
        return versions, markers

    def _delete_version(self, version: dict[str, Any]) -> str | None:
        """Delete a version. Returns the error code if the bucket rejects the request."""
        address = {"Bucket": self._bucket, "Key": version["Key"], "VersionId": version["VersionId"]}
        try:
            self.client.delete_object(**address)
        except self.client.exceptions.ClientError as error:
            if _code_of(error) not in _UNDELETABLE:
                raise
            return _code_of(error)
        return None

    def _location(self) -> str:
        return f"{self._bucket}/{self._prefix}"

    def _area_name(self) -> str:
        return f"{self.store_name}_{self._bucket}_{self._prefix}"

    def _close_all(self) -> None:
        super()._close_all()
        self._client.close()

    # ---- before the vote ----------------------------------------------------------------------

    def _changes(
        self, operations: list[dict[str, Any]], note: Callable[[list[Change]], None]
    ) -> tuple[list[Change], Any]:
        _map_concurrently(
            self._check_key, [key for key in map(key_of, operations) if self._is_unusual(key)]
        )
        # Only a single step has a result. Credentials that can write may not be allowed to read.
        existed = self._exists(key_of(operations[0])) if len(operations) == 1 else None
        last: dict[str, dict[str, Any]] = {}
        for operation in operations:
            self._check(operation, last)
            if operation["type"] != "check":
                last[operation["key"]] = operation
        puts = [operation for operation in last.values() if operation["type"] == "put"]
        changes = [Change(key, None) for key, one in last.items() if one["type"] == "delete"]
        if changes:
            self._check_delete_permission()
        begun: list[Change] = []

        def begin(operation: dict[str, Any]) -> Change:
            key, mark = operation["key"], uuid.uuid4().hex
            upload = self._create_upload(key, mark, operation.get("content_type"))
            change = Change(key, {"upload": upload["UploadId"], "mark": mark, "parts": []})
            begun.append(change)
            if is_minio(upload) and _is_rejected_late(self._prefix + key):
                raise _rejected(key)
            is_wanted = is_minio(upload) if self._keeps_copies is None else self._keeps_copies
            if is_wanted and note is not note_nothing:
                change.value["copy"] = True
            return change

        def upload(pair: tuple[dict[str, Any], Change]) -> None:
            operation, change = pair
            with _content_of(operation) as content:
                if change.value.get("copy"):
                    parts = self._upload_by_copy(change, content, operation.get("content_type"))
                else:
                    parts = self._upload(change, content)
            change.value["parts"] = parts

        try:
            uploads = _map_concurrently(begin, puts)
            note([*changes, *uploads])
            _map_concurrently(upload, zip(puts, uploads, strict=True))
        except BaseException:
            # Best effort: an incomplete upload is invisible, and the original error matters more.
            with suppress(Exception):
                self._discard_begun(begun)
            raise
        return [*changes, *uploads], {"existed": existed}

    def _check_form(self, key: str, operation: dict[str, Any]) -> None:
        # Nothing to check here: the file may exist only on the service's machine.
        pass

    def _is_unusual(self, key: str) -> bool:
        """Whether a server might reject this key, especially one that stores objects as files."""
        full = self._prefix + key
        segments = full.split("/")
        return (
            len(full.encode()) > _KEY_BYTES_MAX
            or not full.isprintable()
            or "\\" in full
            or any(segment.strip() in ("", ".", "..") for segment in segments)
            or any(len(segment.encode()) > _USUAL_SEGMENT_BYTES for segment in segments)
        )

    def _check_key(self, key: str) -> None:
        """Probe the server with a key that it might otherwise reject after the decision."""
        if (size := len((self._prefix + key).encode())) > _KEY_BYTES_MAX:
            raise Refused(
                f"the key {key[:60]}... is {size} bytes, which exceeds the S3 limit of "
                f"{_KEY_BYTES_MAX}"
            )
        try:
            self._exists(key)
        except self.client.exceptions.ClientError as error:
            if status_of(error) != 400:
                raise
            raise _rejected(key) from error

    def _check_delete_permission(self) -> None:
        """Test for delete permission by deleting a nonexistent object.

        Skipped for a versioned bucket, where even that would leave a delete marker.
        """
        if self._may_delete:
            return
        has_versions = True
        with suppress(self.client.exceptions.ClientError):
            answer = self.client.get_bucket_versioning(Bucket=self._bucket)
            has_versions = bool(answer.get("Status"))
        if not has_versions:
            self.delete(f".unanimity-{uuid.uuid4().hex}")
        self._may_delete = True

    def _check(self, operation: dict[str, Any], last: dict[str, dict[str, Any]]) -> None:
        """Reject an invalid operation or a failed check."""
        key, kind = key_of(operation), operation.get("type")
        if kind == "put":
            # Open the content now, so that a missing file is rejected before any upload starts.
            _content_of(operation).close()
            return
        current: Any = None
        if kind == "check" and key in last:
            if last[key]["type"] == "put":
                with _content_of(last[key]) as content:
                    current = content.read()
        elif kind == "check":
            if "value" in operation:
                current = self.read(key)
            elif (exists := self._exists(key)) is None:
                raise Refused(
                    f"cannot determine whether {key} exists: without the s3:ListBucket "
                    "permission, S3 responds with 403 for a missing object"
                )
            else:
                current = exists or None
        if isinstance(operation.get("value"), str):
            operation = {**operation, "value": operation["value"].encode()}
        change_of(operation, current)

    def _create_upload(self, key: str, mark: str, content_type: str | None) -> dict[str, Any]:
        more = {"ContentType": content_type} if content_type else {}
        upload: dict[str, Any] = self.client.create_multipart_upload(
            **self._object_address(key), Metadata={_MARK: mark}, **more
        )
        return upload

    def _upload_by_copy(
        self, change: Change, content: BinaryIO, content_type: str | None
    ) -> list[dict[str, Any]]:
        """Store the copy, and fill the upload from it."""
        size = content.seek(0, io.SEEK_END)
        content.seek(0)
        copy = self._copy(change.value)
        copy.store(content, content_type)
        upload = {**self._object_address(change.key), "UploadId": change.value["upload"]}
        return copy.fill(upload, size)

    def _upload(self, change: Change, content: BinaryIO) -> list[dict[str, Any]]:
        """Upload the parts, and return the part list that completes the upload."""
        size = part_size(content.seek(0, io.SEEK_END))
        content.seek(0)
        parts: list[dict[str, Any]] = []
        # An empty object consists of one empty part.
        while (part := content.read(size)) or not parts:
            number = len(parts) + 1
            answer = self.client.upload_part(
                **self._object_address(change.key),
                UploadId=change.value["upload"],
                PartNumber=number,
                Body=part,
            )
            proofs = {
                name: value
                for name, value in answer.items()
                if name == "ETag" or (name.startswith("Checksum") and name != "ChecksumType")
            }
            parts.append({"PartNumber": number, **proofs})
        return parts

    def _discard_begun(self, changes: list[Change]) -> None:
        for change in changes:
            if change.value is None:
                continue
            try:
                upload = change.value["upload"]
                self.client.abort_multipart_upload(
                    **self._object_address(change.key), UploadId=upload
                )
            except self.client.exceptions.ClientError as error:
                if _code_of(error) != "NoSuchUpload":
                    raise
            if change.value.get("copy"):
                self._copy(change.value).remove()

    def _has_mark(self, key: str, mark: str) -> bool:
        """Whether an object was created by the upload with this marker."""
        # With read permission, a 403 can only mean that the object does not exist.
        head = self._response_or_none(self.client.head_object, key, *_FORBIDDEN)
        return head is not None and head["Metadata"].get(_MARK) == mark

    def _has_upload(self, address: dict[str, str], upload: str) -> bool:
        try:
            self.client.list_parts(**address, UploadId=upload, MaxParts=1)
        except self.client.exceptions.ClientError as error:
            return _code_of(error) != "NoSuchUpload"
        return True

    # ---- requests -----------------------------------------------------------------------------

    def _object_address(self, key: str) -> dict[str, str]:
        return {"Bucket": self._bucket, "Key": self._prefix + key}

    def _exists(self, key: str) -> bool | None:
        """Whether an object exists, or None if the server denies the request."""
        try:
            return self._response_or_none(self.client.head_object, key) is not None
        except self.client.exceptions.ClientError as error:
            if _code_of(error) not in _FORBIDDEN:
                raise
            return None

    def _response_or_none(self, request: Callable[..., Any], key: str, *codes: str) -> Any:
        """Return the response for an object, or None if it is missing or fails with `codes`."""
        try:
            return request(**self._object_address(key))
        except self.client.exceptions.ClientError as error:
            if _code_of(error) not in (*_MISSING, *codes):
                raise
            return None


def _map_concurrently(work: Callable[[_Item], _Answer], items: Iterable[_Item]) -> list[_Answer]:
    """Call `work` for each item concurrently, and return once all calls have finished."""
    items = list(items)
    if len(items) < 2:
        return [work(item) for item in items]
    with ThreadPoolExecutor(min(_CONCURRENCY, len(items))) as threads:
        return list(threads.map(work, items))


def _is_rejected_late(key: str) -> bool:
    """Whether MinIO rejects this key, which it may do only when the upload is completed."""
    segments = key.split("/")
    return "xl.meta" in segments[1:] or any(len(one.encode()) > 255 for one in segments)


def _rejected(key: str) -> Refused:
    return Refused(
        f"the server rejects the key {key[:60]!r}; MinIO allows at most 255 bytes per path "
        "segment, and no segment may be empty, '.', '..' or 'xl.meta'"
    )


def _code_of(error: Any) -> str:
    return str(error.response.get("Error", {}).get("Code"))


def _content_of(operation: dict[str, Any]) -> BinaryIO:
    """Open the content of a put."""
    key, value, file = operation["key"], operation.get("value"), operation.get("file")
    if (value is None) is (file is None):
        raise Refused(f"the put operation for {key} requires exactly one of 'value' and 'file'")
    if file is not None:
        try:
            return open(os.fspath(file), "rb")  # noqa: PTH123
        except (OSError, TypeError) as error:
            raise Refused(f"cannot read the file for {key}: {error}") from None
    if isinstance(value, str):
        return io.BytesIO(value.encode())
    if isinstance(value, (bytes, bytearray, memoryview)):
        return io.BytesIO(value)
    raise Refused(f"the value of {key} must be bytes or a str, got {type(value).__name__}")


keep_module_name(__name__)
