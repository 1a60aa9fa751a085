"""`ChromaStore`: the records of a Chroma collection, keyed by id.

The client's validators do not know every limit, such as Chroma Cloud's quotas, so the store probes
the server before voting. The probe updates nonexistent records, which changes nothing but is
validated like any other update. It includes only the records that exceed what the server has
accepted so far.
"""

from __future__ import annotations

import os
import sqlite3
import time
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import closing, nullcontext
from typing import Any, TypeVar
from urllib.parse import quote

from ..._base.batches import batches, batches_by_size
from ..._base.contexts import contextmanager
from ..._base.extras import needed
from ..._base.module_names import keep_module_name
from ..._base.paths import absolute_path
from ..._exceptions import ConfigError
from ..._values.capture import snapshot
from ..lazy_client import Client, checked_text
from ..operations import AddOperation, ChromaOperations
from ..refusals import refusal_of_client
from ..staged.area import KeyLocked
from ..staged.duties import in_thread
from ..vectors import (
    Match,
    check_numbers,
    json_bytes,
    plain_json,
    plain_point,
)
from .points import PointStore

_Found = TypeVar("_Found")

# Chroma Cloud allows at most 300 records per request or response.
_RECORDS_PER_REQUEST = 300
# Chroma Cloud allows at most 32 metadata fields.
_METADATA_FIELDS_MAX = 32
# The server accepts requests of up to 40 MiB.
_REQUEST_BYTES = 16 << 20
_TIMEOUT_SECONDS = 20.0
_NUMBER_BYTES = 8
_INTEGER_MAX = (1 << 63) - 1
_ACCEPTED_SIZES_MAX = 10_000
_KEYS_PER_QUERY = 500
_READ_PAUSES_SECONDS = (0.0, 0.01, 0.02, 0.05, *[0.1] * 100)
_LOG = "deleted records in Chroma's log"
_PURGE_HINT = (
    "Chroma removes them after about 1,000 later changes (`sync_threshold` of the collection); "
    "then run `chroma vacuum`"
)
_INDEX = "deleted vectors in Chroma's index"
_REBUILD_HINT = "Copy the remaining records to a new Chroma directory, and delete the old one"
_NOT_FOUND = ("NotFoundError", "InvalidCollectionException")
_FIELDS = ["embeddings", "metadatas", "documents"]


class ChromaStore(PointStore):
    """A vector store backed by a Chroma collection. Supports put, delete and check.

    A value has the form `{"vector": [...], "payload": {...}, "document": "..."}`. The payload is
    stored as the record's metadata. The vector may be a NumPy array.

    Args:
        client: The server's URL, a directory for an embedded database, or an existing client.
        collection: The name of the collection.
        name: The name that identifies the store in error and log messages.
        staging: A file path or a PostgreSQL URL, where the store keeps prepared changes until they
            are committed. See `StagedStore`.

    Examples:
        >>> texts = ChromaStore("chroma", "texts", staging="texts.db")
        >>> service = CoordinationService({"texts": texts}, journal="memory:")
        >>> async with service.transaction(coordination_id="sea-1") as tx:
        ...     tx.on(texts).put("sea", [1, 0], {"by": "ann"})
        'sea-1:0'
        >>> [match.key for match in await texts.nearest([0.5, 0.5], where={"by": "ann"})]
        ['sea']
    """

    _keeps_four_bytes = True
    _creates_collection = True

    def __init__(
        self,
        client: Any,
        collection: str,
        name: str = "chroma",
        *,
        staging: str | os.PathLike[str],
    ) -> None:
        """Create the store. It connects on first use. The first write creates the collection."""
        package = needed("chromadb", "ChromaStore")
        given = client if hasattr(client, "get_or_create_collection") else None
        if given is None and not (isinstance(client, (str, os.PathLike)) and os.fspath(client)):
            raise ConfigError(
                f"client must be a URL, a directory or a chromadb client, got {client!r}"
            )
        self._client = Client(given, lambda: _connect(package, os.fspath(client)), _close)
        is_local = given is None and "://" not in os.fspath(client)
        self._folder = os.fspath(client) if is_local else None
        self._name = checked_text(collection, "collection")
        self._types = package.api.types
        self._accepted: dict[Any, int] = {}
        super().__init__(staging, name)

    @property
    def collection(self) -> Any:
        """Chroma's own `Collection` object. The collection is created if it does not exist.

        Writes through this object bypass transactions, and no failure undoes them.
        """
        return self._client.get().get_or_create_collection(self._name)

    def _existing(self) -> Any:
        """Return the collection, or None. A read must not create it with the default metric."""
        try:
            return self._client.get().get_collection(self._name)
        except Exception as error:
            if type(error).__name__ in _NOT_FOUND and self._name in str(error):
                return None
            raise

    def _collection_id(self) -> str | None:
        return None if (found := self._existing()) is None else str(found.id)

    def operations_for(  # type: ignore[override]  # put has a different signature
        self, add: AddOperation
    ) -> ChromaOperations:
        """Return the object whose methods add this store's operations to a transaction.

        You do not call `operations_for` yourself. To get the object, call `tx.on(store)` inside
        `async with service.transaction() as tx`. It has one method for each type of operation that
        this store supports.
        """
        return ChromaOperations(add)

    def _read_each(self, keys: list[str]) -> dict[str, Any]:
        """Return the records for several keys, in batched requests."""
        collection, values = self._existing(), {}
        for some in batches([] if collection is None else keys, _RECORDS_PER_REQUEST):
            found = _read(collection.get, ids=some, include=_FIELDS)
            records = zip(*(found[name] for name in ("ids", *_FIELDS)), strict=True)
            for key, vector, payload, document in records:
                values[key] = {
                    "vector": [float(number) for number in vector],
                    "payload": dict(payload or {}),
                    **({} if document is None else {"document": document}),
                }
        return values

    def write_many(self, values: dict[str, Any]) -> None:
        """Write several vectors to Chroma immediately, in batches.

        `values` maps each key to a dict with its "vector", "payload" and "document".

        This bypasses transactions. In application code, use `tx.on(store).put` instead.
        """
        collection = self.collection
        records = [(key, plain_point(value, "document")) for key, value in values.items()]
        count = min(_RECORDS_PER_REQUEST, self._client.get().get_max_batch_size())
        for batch in batches_by_size(records, _bytes_of, count, _REQUEST_BYTES):
            points = dict(batch)
            some = list(points)
            old = collection.get(ids=some, include=["metadatas", "documents"])
            # An upsert keeps the old document, and any old metadata field that is not set to None.
            without = []
            for key, payload, document in zip(
                old["ids"], old["metadatas"], old["documents"], strict=True
            ):
                whole = {**dict.fromkeys(payload or {}), **points[key]["payload"]}
                is_document_gone = document is not None and "document" not in points[key]
                if is_document_gone or len(whole) > _METADATA_FIELDS_MAX:
                    without.append(key)
                else:
                    points[key]["payload"] = whole
            if without:
                collection.delete(ids=without)
            collection.upsert(
                ids=some,
                embeddings=_embeddings_of(points.values()),
                metadatas=[point["payload"] or None for point in points.values()],
                documents=[point.get("document") for point in points.values()],
            )

    def _delete_each(self, keys: list[str]) -> None:
        """Delete records in batched requests."""
        collection = self._existing()
        for some in batches([] if collection is None else keys, _RECORDS_PER_REQUEST):
            collection.delete(ids=some)

    def check_many(self, values: dict[str, Any]) -> None:
        """Raise if Chroma would reject the vectors and payloads that a transaction wants to write.

        The store calls this while it prepares a transaction. `values` maps the key of each `put` to
        its value. If a value or the batch as a whole is rejected, the transaction is aborted.
        """
        points = {key: self._checked_point(key, value) for key, value in values.items()}
        collection = self.collection
        known = _dimensions_of(collection)
        first = next(iter(points.values()))
        size = known or self._staging.agree_on(f"{self._name}: dimensions", len(first["vector"]))
        for key, point in points.items():
            if (found := len(point["vector"])) == size:
                continue
            if known or found != len(first["vector"]):
                raise ValueError(f"the vector of {key} has {found} dimensions, expected {size}")
            raise KeyLocked(
                f"another transaction is adding the first vectors to '{self._name}' with {size} "
                f"dimensions, but this vector has {found}; try again after that transaction "
                "finishes"
            )
        self._probe_server(collection if known else None, points)

    def _check_form(self, key: str, operation: dict[str, Any]) -> None:
        super()._check_form(key, operation)
        if operation["type"] == "put":
            self._checked_point(key, operation["value"])

    def _checked_point(self, key: str, value: Any) -> dict[str, Any]:
        """Convert a value to a plain JSON record. Raises ValueError if it is malformed."""
        try:
            point = plain_point(value, "document")
            check_numbers(point["vector"])
            for name, one in point["payload"].items():
                parts = one if isinstance(one, list) else [one]
                is_large = any(isinstance(it, int) and abs(it) > _INTEGER_MAX for it in parts)
                if one is None or isinstance(one, dict) or is_large:
                    raise ValueError(
                        f"payload field {name} must be a string or a 64-bit number in Chroma, "
                        f"got {one!r}"
                    )
            if point["payload"]:
                self._types.validate_metadata(point["payload"])
            if not isinstance(point.get("document", ""), str):
                raise ValueError("the document must be a str")
        except (ValueError, TypeError) as error:
            raise ValueError(f"invalid value for {key}: {error}") from None
        return point

    def _probe_server(self, collection: Any, points: dict[str, dict[str, Any]]) -> None:
        """Have the server validate the records that exceed what it has accepted so far."""
        sizes: dict[Any, int] = {}
        largest: dict[Any, str] = {}
        for key, point in points.items():
            for what, size in _sizes_of(key, point).items():
                if size > max(self._accepted.get(what, -1), sizes.get(what, -1)):
                    sizes[what], largest[what] = size, key
        samples = list(dict.fromkeys(largest.values()))
        with (
            self._temporary_collection()
            if collection is None
            else nullcontext(collection) as target
        ):
            records = [(key, points[key]) for key in samples]
            for some in batches_by_size(records, _bytes_of, _RECORDS_PER_REQUEST, _REQUEST_BYTES):
                try:
                    _probe(target, some)
                except Exception as error:
                    if self._refusal_of(error) is None:
                        raise
                    # The server does not say which record it rejected, so probe them one by one.
                    for record in some:
                        self._probe_record(target, record)
                    raise
        if len(self._accepted) > _ACCEPTED_SIZES_MAX:
            self._accepted = {}
        self._accepted.update(sizes)

    def _probe_record(self, target: Any, record: tuple[str, dict[str, Any]]) -> None:
        try:
            _probe(target, [record])
        except Exception as error:
            if (words := self._refusal_of(error)) is None:
                raise
            raise ValueError(f"invalid value for {record[0]}: {words}") from None

    @contextmanager
    def _temporary_collection(self) -> Iterator[Any]:
        """Create a temporary collection, since the first vectors fix a collection's dimensions."""
        client, name = self._client.get(), f"unanimity-check-{uuid.uuid4().hex}"
        try:
            yield client.create_collection(name)
        finally:
            client.delete_collection(name)

    def _refusal_of(self, error: Exception) -> str | None:
        is_quota = "quota exceeded" in str(error).lower()
        return " ".join(str(error).split()) if is_quota else refusal_of_client(error)

    def read_keys(self, prefix: str) -> Iterator[str]:
        """Yield every key in the Chroma collection, whether or not it starts with `prefix`.

        This generator blocks. In async code, use `list_keys` instead.
        """
        offset, collection = 0, self._existing()
        while collection is not None and (
            keys := collection.get(limit=_RECORDS_PER_REQUEST, offset=offset, include=[])["ids"]
        ):
            yield from keys
            offset += len(keys)

    async def nearest(
        self,
        vector: Any,
        limit: int = 10,
        where: Mapping[str, Any] | None = None,
        *,
        among: Collection[str] | None = None,
    ) -> list[Match]:
        """Return the committed vectors that are nearest to `vector`, nearest first.

        Args:
            vector: The query vector.
            limit: The maximum number of matches.
            where: Restricts the search by payload. Give one value or a list of values for a field,
                as in `{"by": "ann", "year": [2030, 2031]}`. You can also pass a filter in Chroma's
                own syntax, whose keys start with `$`.
            among: Restricts the search to these keys. Unlike `where`, this works even if the
                vectors have no payload.
        """
        vector, where = snapshot(vector), snapshot(where)
        keys = None if among is None else list(among)
        found: list[Match] = await in_thread(self._nearest, vector, limit, where, keys)
        return found

    def _nearest(
        self, vector: Any, limit: int, where: Mapping[str, Any] | None, keys: list[str] | None
    ) -> list[Match]:
        wanted, filter, collection = plain_json(vector), _filter(where or {}), self._existing()
        if collection is None:
            return []
        if keys is None:
            return _read(_query, collection, wanted, limit, filter)
        found: list[Match] = []
        for some in batches(keys, _RECORDS_PER_REQUEST):
            found += _read(_query_among, collection, wanted, limit, filter, some)
        # Chroma scores are always distances, so lower is nearer.
        return sorted(found, key=lambda match: match.score)[:limit]

    def _cosine_scale(self, using: str | None) -> int | None:
        """Return -1 if the scores of `nearest` are cosine distances."""
        return -1 if _space_of(self._existing()) == "cosine" else None

    def _clean_traces(self, keys: list[str]) -> list[str]:
        """Report what remains in Chroma's log and index, which only Chroma itself may modify."""
        settings = self._client.get().get_settings()
        if settings.is_persistent:
            where = f"in {settings.persist_directory}"
            is_logged = _is_logged(f"{settings.persist_directory}/chroma.sqlite3", keys)
        elif settings.chroma_server_host is not None:
            where, is_logged = "on its server", True
        else:
            return []
        left = [f"{_LOG} {where}. {_PURGE_HINT}"] if is_logged else []
        return [*left, f"{_INDEX} {where}. {_REBUILD_HINT}"] if keys else left

    def _location(self) -> str:
        return self._name

    def _area_name(self) -> str:
        return f"{self.store_name}_{self._name}"

    def _length_for_ever(self) -> int | None:
        """Return the collection's dimensions, which stay fixed even when it is empty."""
        return None if (found := self._existing()) is None else _dimensions_of(found)

    def _close_all(self) -> None:
        super()._close_all()
        self._client.close()


def _read(read: Callable[..., _Found], *arguments: Any, **options: Any) -> _Found:
    """Read vectors. Chroma fails if a write has reached only one of its metadata and its index."""
    for pause in _READ_PAUSES_SECONDS:
        try:
            return read(*arguments, **options)
        except Exception as error:
            if type(error).__name__ != "InternalError" and "finding id" not in str(error):
                raise
        time.sleep(pause)
    return read(*arguments, **options)


def _query(collection: Any, vector: Any, limit: int, filter: Any, **more: Any) -> list[Match]:
    found = collection.query(
        query_embeddings=[vector],
        n_results=limit,
        where=filter,
        include=["metadatas", "distances"],
        **more,
    )
    columns = (found["ids"][0], found["distances"][0], found["metadatas"][0])
    return [
        Match(key, float(distance), dict(payload or {}))
        for key, distance, payload in zip(*columns, strict=True)
    ]


def _query_among(
    collection: Any, vector: Any, limit: int, filter: Any, keys: list[str]
) -> list[Match]:
    """Search among the given keys. Keys without a record are omitted, since they fail a query."""
    there = collection.get(ids=keys, include=[])["ids"]
    return _query(collection, vector, limit, filter, ids=there) if there else []


def _space_of(collection: Any) -> str | None:
    configuration = (collection is not None and collection.configuration_json) or {}
    space: str | None = (configuration.get("hnsw") or configuration.get("spann") or {}).get("space")
    return space


def _dimensions_of(collection: Any) -> int | None:
    """Return the dimensions recorded by the server. An emptied collection keeps them."""
    known: int | None = collection.get_model().dimension
    if known is None:
        some = _read(collection.peek, 1)["embeddings"]
        known = len(some[0]) if len(some) else None
    return known


def _sizes_of(key: str, point: dict[str, Any]) -> dict[Any, int]:
    """Return the properties that a server may limit: field names, field count, and byte sizes."""
    payload: dict[str, Any] = point["payload"]
    sizes: dict[Any, int] = {
        ("field", name, type(one).__name__): 0 for name, one in payload.items()
    }
    sizes["id"] = len(key.encode())
    sizes["dimensions"] = len(point["vector"])
    sizes["fields"] = len(payload)
    sizes["value"] = max((len(str(one).encode()) for one in payload.values()), default=0)
    sizes["document"] = len(point.get("document", "").encode())
    return sizes


def _probe(target: Any, records: list[tuple[str, dict[str, Any]]]) -> None:
    """Probe the server by updating nonexistent records, which changes nothing."""
    target.update(
        ids=[_unused_id(key) for key, _ in records],
        embeddings=_embeddings_of(point for _, point in records),
        metadatas=[point["payload"] or None for _, point in records],
        documents=[point.get("document") for _, point in records],
    )


def _embeddings_of(points: Iterable[dict[str, Any]]) -> list[Any]:
    """Convert vectors as the client does, which rejects a mixture of lists and arrays."""
    numpy = needed("numpy", "ChromaStore")
    return [numpy.asarray(point["vector"], dtype="f4") for point in points]


def _unused_id(key: str) -> str:
    """Return an unused id that is at least as long as the key."""
    return f"unanimity-{uuid.uuid4().hex}".ljust(len(key.encode()), "-")


def _bytes_of(record: tuple[str, dict[str, Any]]) -> int:
    key, point = record
    rest = {name: value for name, value in point.items() if name != "vector"}
    return len(key) + json_bytes(rest) + _NUMBER_BYTES * len(point["vector"])


def _connect(package: Any, location: str) -> Any:
    if "://" not in location:
        return package.PersistentClient(path=absolute_path(location, "client"))
    from urllib.parse import urlsplit

    url = urlsplit(location)
    is_secure = url.scheme == "https"
    port = url.port or (443 if is_secure else 8000)

    class LimitedClient(package.api.client.Client):  # type: ignore[misc]
        """Chroma has no setting for a timeout, and its constructor already makes requests."""

        def __setattr__(self, name: str, value: Any) -> None:
            super().__setattr__(name, value)
            for session in _sessions(self):
                session.timeout = _TIMEOUT_SECONDS

    settings = package.Settings(
        chroma_api_impl="chromadb.api.fastapi.FastAPI",
        chroma_server_host=url.hostname,
        chroma_server_http_port=port,
        chroma_server_ssl_enabled=is_secure,
    )
    return LimitedClient(settings=settings)


def _sessions(client: Any) -> Iterator[Any]:
    """Yield the HTTP sessions of a client, and of the admin client inside it."""
    for part in (client, getattr(client, "_admin_client", None)):
        if (session := getattr(getattr(part, "_server", None), "_session", None)) is not None:
            yield session


def _is_logged(file: str, keys: list[str]) -> bool:
    """Whether Chroma's log may contain any of these records."""
    query = "SELECT 1 FROM embeddings_queue WHERE id IN ({}) LIMIT 1"
    try:
        with closing(sqlite3.connect(f"file:{quote(file)}?mode=ro", uri=True)) as database:
            return any(
                database.execute(query.format(", ".join("?" * len(some))), some).fetchone()
                for some in batches(keys, _KEYS_PER_QUERY)
            )
    except sqlite3.Error:
        # Another version of Chroma may use a different log format, so assume the worst.
        return True


def _close(client: Any) -> None:
    if hasattr(client, "close"):
        client.close()
    # Chroma's HTTP client leaves its connections open.
    for session in _sessions(client):
        session.close()


def _filter(where: Mapping[str, Any]) -> Any:
    if any(name.startswith("$") for name in where):
        return dict(where)
    parts = [
        {name: {"$in": list(value)} if isinstance(value, (list, tuple, set)) else {"$eq": value}}
        for name, value in where.items()
    ]
    return {"$and": parts} if len(parts) > 1 else (parts[0] if parts else None)


keep_module_name(__name__)
