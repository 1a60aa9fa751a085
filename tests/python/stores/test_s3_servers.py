"""A vote of `S3Store` holds on servers that reject some keys late, or let uploads expire.

These tests use moto. `server_matrix` runs them on MinIO.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import forked
from servers.client_stores import s3_client, s3_server
from servers.minio_server import MinioServer, find_minio
from suite import python_path
from unanimity import PrepareRequest
from unanimity.stores import S3Store
from waiting import until

# Includes an object with several parts, and an empty one.
CONTENTS = {"small": b"a report", "large": bytes(range(256)) * 33_000, "empty": b""}
# 270 bytes in 90 characters, which MinIO rejects only if the folder exists.
WIDE_KEY = "a/" + "\u5831" * 90
BAD_KEYS = ["a/" + "x" * 256, "a//b", "a/./b", "a/../b"]


@pytest.fixture(scope="module")
def s3() -> Iterator[str]:
    with s3_server() as url:
        yield url


class Bucket:
    """A new bucket, and a store over it."""

    def __init__(self, url: str, folder: Path, has_versions: bool = False) -> None:
        self.client, self.name = s3_client(url), uuid.uuid4().hex
        self.client.create_bucket(Bucket=self.name)
        if has_versions:
            enabled = {"Status": "Enabled"}
            self.client.put_bucket_versioning(Bucket=self.name, VersioningConfiguration=enabled)
        # MinIO is detected automatically.
        more: dict[str, Any] = {} if find_minio() else {"keeps_copies": True}
        self.store = S3Store(self.name, staging=folder / "staging.db", client=self.client, **more)

    async def prepare(self, name: str, operations: list[dict[str, Any]]) -> Any:
        return await self.store.prepare_transaction(PrepareRequest(name, operations, 60))

    def uploads(self) -> list[dict[str, Any]]:
        # MinIO lists the uploads of one key at a time.
        asked = [self.client.list_multipart_uploads(Bucket=self.name, Prefix=k) for k in CONTENTS]
        return [upload for answer in asked for upload in answer.get("Uploads", [])]

    def versions(self) -> list[str]:
        found = self.client.list_object_versions(Bucket=self.name)
        return sorted(
            one["Key"] for one in found.get("Versions", []) + found.get("DeleteMarkers", [])
        )

    async def check_commit(self) -> None:
        assert list(self.store.read_keys("")) == []
        assert (await self.store.commit_transaction("t")).status == "SUCCESS"
        for key, content in CONTENTS.items():
            found = self.client.get_object(Bucket=self.name, Key=key)
            assert (found["Body"].read(), found["ContentType"]) == (content, "text/csv")
        assert self.versions() == sorted(CONTENTS)
        await self.store.close()


def puts() -> list[dict[str, Any]]:
    fields = {"type": "put", "content_type": "text/csv"}
    return [{**fields, "key": key, "value": content} for key, content in CONTENTS.items()]


@pytest.mark.long
@pytest.mark.parametrize("has_versions", [False, True])
def test_a_prepared_put_survives_the_loss_of_its_upload(
    has_versions: bool, s3: str, tmp_path: Path
) -> None:
    bucket = Bucket(s3, tmp_path, has_versions)

    async def scenario() -> None:
        assert (await bucket.prepare("aborted", puts())).vote == "COMMIT"
        assert (await bucket.store.abort_transaction("aborted")).status == "SUCCESS"
        assert (bucket.versions(), bucket.uploads()) == ([], [])
        assert (await bucket.prepare("t", puts())).vote == "COMMIT"
        assert len(bucket.uploads()) == len(CONTENTS)
        for upload in bucket.uploads():
            address = {"Bucket": bucket.name, "Key": upload["Key"]}
            bucket.client.abort_multipart_upload(**address, UploadId=upload["UploadId"])
        await bucket.check_commit()

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.skipif(find_minio() is None, reason="platform: only MinIO lets uploads expire")
def test_a_prepared_put_survives_the_expiry_of_minio(tmp_path: Path) -> None:
    async def scenario(server: MinioServer) -> None:
        bucket = Bucket(server.url, tmp_path)
        assert (await bucket.prepare("t", puts())).vote == "COMMIT"
        server.kill()
        server.settings["MINIO_API_STALE_UPLOADS_EXPIRY"] = "5s"
        server.settings["MINIO_API_STALE_UPLOADS_CLEANUP_INTERVAL"] = "1s"
        server.start()
        await until(lambda: not bucket.uploads(), "MinIO has removed the uploads")
        server.kill()
        server.settings.clear()
        server.start()
        await bucket.check_commit()

    with MinioServer() as server:
        asyncio.run(scenario(server))


KILLED_AFTER_CREATE = """
import asyncio, signal, sys
from servers.client_stores import s3_client
from unanimity import PrepareRequest
from unanimity.stores import S3Store

client = s3_client(sys.argv[1])
kill = lambda **_: signal.raise_signal(signal.SIGKILL)
client.meta.events.register("after-call.s3.CreateMultipartUpload", kill)
store = S3Store(sys.argv[2], staging="staging.db", client=client)
put = {"type": "put", "key": "small", "value": "x"}
asyncio.run(store.prepare_transaction(PrepareRequest("t", [put], 60)))
"""


async def test_an_abort_after_a_kill_keeps_the_uploads_of_other_clients(s3, tmp_path):
    bucket = Bucket(s3, tmp_path)
    client = bucket.client

    def start_upload(key):
        address = {"Bucket": bucket.name, "Key": key}
        return {**address, "UploadId": client.create_multipart_upload(**address)["UploadId"]}

    start_upload("smaller")
    start_upload("small")
    client.upload_part(**start_upload("small"), PartNumber=1, Body=b"of another client")
    others = {one["UploadId"] for one in bucket.uploads()}
    command = [sys.executable, "-c", KILLED_AFTER_CREATE, s3, bucket.name]
    environment = {**os.environ, "PYTHONPATH": python_path()}
    killed = forked.run(command, cwd=tmp_path, env=environment, timeout=120)
    assert (killed.returncode, len(bucket.uploads())) == (-signal.SIGKILL, len(others) + 1)
    assert (await bucket.store.abort_transaction("t")).status == "SUCCESS"
    assert await bucket.store.list_prepared_transactions() == []
    assert {one["UploadId"] for one in bucket.uploads()} >= others
    await bucket.store.close()


def reject_as_minio(client: Any) -> None:
    """Make moto, which accepts every key, reject HEAD for the keys that MinIO rejects."""
    from botocore.exceptions import ClientError

    def check(params: dict[str, Any], **_: Any) -> None:
        if params["Key"] in BAD_KEYS:
            answer: Any = {"Error": {"Code": "400"}, "ResponseMetadata": {"HTTPStatusCode": 400}}
            raise ClientError(answer, "HeadObject")

    client.meta.events.register("provide-client-params.s3.HeadObject", check)


def test_a_key_that_the_server_rejects_gets_no_vote(s3: str, tmp_path: Path) -> None:
    bucket = Bucket(s3, tmp_path)
    refused = [{"type": kind, "key": key} for key in BAD_KEYS for kind in ("put", "delete")]
    if find_minio():
        refused += [{"type": "put", "key": key} for key in (WIDE_KEY, "a/xl.meta")]
    else:
        reject_as_minio(bucket.client)

    async def scenario() -> None:
        for operation in refused:
            value = {"value": b"x"} if operation["type"] == "put" else {}
            other = {**operation, **value, "key": "small"}
            vote = await bucket.prepare("t", [other, {**operation, **value}])
            assert vote.vote == "ABORT" and operation["key"][:9] in vote.reason, operation
        assert (bucket.versions(), bucket.uploads()) == ([], [])
        longest = {"type": "put", "key": "x" * 255, "value": b"x"}
        assert (await bucket.prepare("t", [longest])).vote == "COMMIT"
        assert (await bucket.store.commit_transaction("t")).status == "SUCCESS"
        assert bucket.versions() == [longest["key"]]
        deletes = [{"type": "delete", "key": key} for key in (WIDE_KEY, longest["key"])]
        assert (await bucket.prepare("d", deletes)).vote == "COMMIT"
        bucket.client.put_object(Bucket=bucket.name, Key="a/other", Body=b"x")
        assert (await bucket.store.commit_transaction("d")).status == "SUCCESS"
        assert bucket.versions() == ["a/other"]
        await bucket.store.close()

    asyncio.run(scenario())
