"""`QdrantStore`: the points of a Qdrant collection, by key.

A point's id is an integer or a UUID. A key that is the string form of such an id maps directly to
it, so that points written by other programs have keys too. Any other key is stored in the point's
payload, under a hashed id. That includes other spellings of a UUID, such as LangChain's without
hyphens, unless a point with that UUID exists: the key then means that point.

Before voting, the store validates the points against the server's description of the collection. It
also deletes a nonexistent point, which tests for write permission. The client's local mode is more
lenient than the server, so success there proves nothing.
"""

from __future__ import annotations

import os
import re
import sqlite3
import threading
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from itertools import chain
from typing import Any

from ..._base.batches import batches, batches_by_size
from ..._base.extras import needed
from ..._base.module_names import keep_module_name
from ..._base.paths import absolute_path, exists
from ..._exceptions import ConfigError, InvalidRequest
from ..._values.capture import snapshot
from .. import PrepareRequest, PrepareResult
from ..lazy_client import Client, checked_text
from ..operations import AddOperation, VectorOperations
from ..refusals import refusal_of, refusal_of_client, status_of
from ..staged.area import Change, RefusedForNow
from ..staged.duties import in_thread
from ..vectors import Match, as_list, json_bytes, plain_json, plain_point
from .points import PointStore
from .qdrant_collection import PointRules

_KEY = "unanimity_key"
# Qdrant gives a collection no id, so the store adds this field to its metadata.
_IDENTITY = "unanimity_id"
_POINTS_PER_REQUEST = 256
# The server accepts requests of up to 32 MiB, unless `max_request_size_mb` is changed.
_REQUEST_BYTES_MAX = 32 << 20
_REQUEST_BYTES = 16 << 20
# The overhead of a request in addition to its points.
_REQUEST_OVERHEAD_BYTES = 1000
# The server is probed for any point that is larger than this and than all previous points.
_LARGE_BYTES = 1 << 20
# The longest float in JSON, with its comma.
_NUMBER_BYTES_MAX = 25
_IDS_PER_REQUEST = 10_000
_UNUSED_POINT_ID = "5c1f7f0e-5a5b-4d0e-9d0c-000000000000"
_KEYS_PER_REQUEST = 1000
_NUMBER_MAX = (1 << 64) - 1
_UUID = re.compile(r"[0-9a-f]{32}|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.I)
_EXACT_MAX = 1 << 53
_NO_COLLECTION = (
    "the collection '{}' does not exist; create it with the client's create_collection()"
)
# The server's error in strict mode. Its quotation marks may be backslash-escaped, as in JSON.
_NEEDED_INDEX = re.compile(
    r'Index required but not found for \\*"(?P<field>.+?)\\*"(?:.*?types: \[(?P<kind>\w+))?'
)


class QdrantStore(PointStore):
    """A vector store backed by a Qdrant collection. Supports put, delete and check.

    A value has the form `{"vector": [...], "payload": {...}}`. The vector may be a NumPy array, or
    a dict of named vectors.

    `check(key, value)` aborts the transaction unless both the stored vector and the stored payload
    match `value`. A collection with cosine distance normalizes its vectors, so the stored vector
    can differ from the one that you wrote. In such a collection, do not compare values. Check only
    whether a key exists, as in `check(key, exists=True)`.

    Args:
        client: The server's URL, a directory for Qdrant's local mode (one process at a time),
            or an existing `QdrantClient`, for example one with an `api_key`.
        collection: The name of the collection, which you must create yourself.
        name: The name that identifies the store in error and log messages.
        staging: A file path or a PostgreSQL URL, where the store keeps prepared changes until they
            are committed. See `StagedStore`.

    Examples:
        >>> from qdrant_client import models
        >>> texts = QdrantStore("qdrant", "texts", staging="texts.db")
        >>> size = models.VectorParams(size=2, distance=models.Distance.DOT)
        >>> texts.client.create_collection("texts", vectors_config=size)
        True
        >>> service = CoordinationService({"texts": texts}, journal="memory:")
        >>> async with service.transaction(coordination_id="sea-1") as tx:
        ...     tx.on(texts).put("sea", [1, 0], {"by": "ann"})
        'sea-1:0'
        >>> await texts.nearest([0.5, 0.5], where={"by": "ann"})
        [Match(key='sea', score=0.5, payload={'by': 'ann'})]
    """

    def __init__(
        self,
        client: Any,
        collection: str,
        name: str = "qdrant",
        *,
        staging: str | os.PathLike[str],
    ) -> None:
        """Create the store. It connects on first use."""
        package = needed("qdrant_client", "QdrantStore")
        self._models = package.models
        self._collection = checked_text(collection, "collection")
        given = client if isinstance(client, package.QdrantClient) else None
        if given is None and not (isinstance(client, (str, os.PathLike)) and os.fspath(client)):
            raise ConfigError(
                f"client must be a URL, a directory or a QdrantClient, got {client!r}"
            )
        where = {} if given is not None else _client_options(client)
        self._folder = where.get("path")
        self._client = Client(
            given,
            lambda: package.QdrantClient(**where, force_disable_check_same_thread=True),
            lambda made: made.close(),
        )
        self._is_local = is_local = "url" not in where if where else _is_local(given)
        # Local mode saves the numbers as it receives them.
        self._keeps_four_bytes = not is_local
        # Local mode is not thread-safe.
        self._client_lock: AbstractContextManager[Any] = (
            threading.Lock() if is_local else nullcontext()
        )
        self._points_per_request = _POINTS_PER_REQUEST
        self._accepted_bytes = _LARGE_BYTES
        self._lacks_identity = self._can_add_identity = True
        # The configuration that a thread has read for the checks of its transaction.
        self._checked = threading.local()
        self.is_volatile = where == {"location": ":memory:"}
        super().__init__(staging, name)

    @property
    def client(self) -> Any:
        """The `QdrantClient`, for setup and queries.

        Writes through this object bypass transactions, and no failure undoes them.
        """
        return self._client.get()

    def operations_for(  # type: ignore[override]  # put has a different signature
        self, add: AddOperation
    ) -> VectorOperations:
        """Return the object whose methods add this store's operations to a transaction.

        You do not call `operations_for` yourself. To get the object, call `tx.on(store)` inside
        `async with service.transaction() as tx`. It has one method for each type of operation that
        this store supports.
        """
        return VectorOperations(add)

    def _ids_of(self, key: str) -> list[int | str]:
        """Return the ids under which a key's point may be stored, beginning with the usual one."""
        ids = [_id_of(key)]
        if _UUID.fullmatch(key):
            # The server normalizes a UUID, whereas local mode may keep its spelling.
            ids += [str(uuid.UUID(key)), *([key, uuid.UUID(key).hex] if self._is_local else [])]
        return list(dict.fromkeys(ids))

    def _other_spellings(self, key: str) -> list[str]:
        if not _UUID.fullmatch(key):
            return []
        forms = str(uuid.UUID(key)), uuid.UUID(key).hex
        return [it for it in (*forms, *map(str.upper, forms)) if it != key]

    def _keys_to_hold(self, operations: list[dict[str, Any]]) -> set[str]:
        keys = super()._keys_to_hold(operations)
        return keys | {str(uuid.UUID(key)) for key in keys if _UUID.fullmatch(key)}

    def _find(self, keys: list[str], *, with_values: bool) -> dict[str, list[Any]]:
        """Return the points of each key, in the order of `_ids_of`."""
        ids = {key: self._ids_of(key) for key in keys}
        found = {}
        for some in batches(list(dict.fromkeys(chain(*ids.values()))), _KEYS_PER_REQUEST):
            with self._client_lock:
                points = self.client.retrieve(
                    self._collection,
                    some,
                    with_payload=with_values,
                    with_vectors=with_values,
                    consistency=self._models.ReadConsistencyType.MAJORITY,
                )
            found.update({point.id: point for point in points})
        return {key: [found[id] for id in own if id in found] for key, own in ids.items()}

    def _read_each(self, keys: list[str]) -> dict[str, Any]:
        """Return the points for several keys, in batched requests."""
        return {
            key: {"vector": _as_put(points[0].vector), "payload": _without_key(points[0].payload)}
            for key, points in self._find(keys, with_values=True).items()
            if points
        }

    def write_many(self, values: dict[str, Any]) -> None:
        """Write several vectors to Qdrant immediately, a few hundred per request.

        `values` maps each key to a dict with its "vector" and "payload".

        This bypasses transactions. In application code, use `tx.on(store).put` instead.
        """
        found = self._find([key for key in values if len(self._ids_of(key)) > 1], with_values=False)
        ids = {key: points[-1].id for key, points in found.items() if points}
        points = [self._point(key, ids.get(key, _id_of(key)), it) for key, it in values.items()]
        for some in batches_by_size(points, _bytes_of, self._points_per_request, _REQUEST_BYTES):
            with self._client_lock:
                done = self.client.upsert(
                    self._collection,
                    some,
                    wait=True,
                    ordering=self._models.WriteOrdering.STRONG,
                )
            self._check_completed(done)
        # Earlier releases have stored a second point instead of replacing the first.
        for copies in batches(
            [it.id for own in found.values() for it in own[:-1]], _IDS_PER_REQUEST
        ):
            self._delete_ids(copies)

    def _delete_each(self, keys: list[str]) -> None:
        """Delete points in batched requests."""
        for some in batches([id for key in keys for id in self._ids_of(key)], _IDS_PER_REQUEST):
            self._delete_ids(some)

    def _delete_ids(self, ids: list[int | str]) -> None:
        with self._client_lock:
            done = self.client.delete(
                self._collection,
                self._models.PointIdsList(points=ids),
                wait=True,
                ordering=self._models.WriteOrdering.STRONG,
            )
        self._check_completed(done)

    def check_many(self, values: dict[str, Any]) -> None:
        """Raise if Qdrant would reject the vectors and payloads that a transaction wants to write.

        The store calls this while it prepares a transaction. `values` maps the key of each `put` to
        its value. If a value or the batch as a whole is rejected, the transaction is aborted.
        """
        collection = self._read_collection()
        largest = 0
        for key, value in values.items():
            try:
                point = plain_point(value)
                if _KEY in point["payload"]:
                    raise ValueError(f"the payload field {_KEY} is reserved for the store")
                collection.check(point["vector"])
            except ValueError as error:
                raise ValueError(f"invalid value for {key}: {error}") from None
            largest = max(largest, _request_bytes(point))
        self._check_capacity(collection, list(values))
        self._check_size(largest)

    def _check_form(self, key: str, operation: dict[str, Any]) -> None:
        super()._check_form(key, operation)
        if operation["type"] == "put":
            plain_point(operation["value"])

    def _check_keys(self, keys: list[str]) -> None:
        # This changes nothing, but fails without write permission.
        self._delete_ids([_UNUSED_POINT_ID])

    def _check_capacity(self, collection: PointRules, keys: list[str]) -> None:
        """Raise if the new points would exceed the collection's limit."""
        most = collection.points_max
        if most is None or collection.points + len(keys) <= most:
            return
        count = collection.points + len(keys) - len(self._read_each(keys))
        if count > most:
            raise ValueError(
                f"the collection '{self._collection}' would have {count} points, which exceeds "
                f"its max_points_count of {most}"
            )

    def _check_size(self, size: int) -> None:
        """Raise if a point of this size exceeds the server's request size limit."""
        if size <= self._accepted_bytes:
            return
        if not self._is_local:
            match = self._models.MatchValue(value="-" * size)
            condition = self._models.FieldCondition(key=_KEY, match=match)
            try:
                self.client.count(
                    self._collection, self._models.Filter(must=[condition]), exact=False
                )
            except Exception as error:
                if status_of(error) == 413 or "larger than" in (refusal_of(error) or ""):
                    raise
                # Any other HTTP status shows that the server read the entire request.
                if status_of(error) is None:
                    raise
        elif size > _REQUEST_BYTES_MAX:
            raise ValueError(
                f"a point is {size} bytes, which exceeds Qdrant's request limit of "
                f"{_REQUEST_BYTES_MAX}"
            )
        self._accepted_bytes = size

    def read_keys(self, prefix: str) -> Iterator[str]:
        """Yield every key in the Qdrant collection, whether or not it starts with `prefix`.

        This generator blocks. In async code, use `list_keys` instead.
        """
        offset = None
        while True:
            with self._client_lock:
                points, offset = self.client.scroll(
                    self._collection,
                    limit=_KEYS_PER_REQUEST,
                    offset=offset,
                    with_payload=[_KEY],
                    with_vectors=False,
                )
            yield from (_key_of(point) for point in points)
            if offset is None:
                return

    def _collection_id(self) -> str | None:
        try:
            with self._client_lock:
                config = self.client.get_collection(self._collection).config
        except Exception:
            with self._client_lock:
                if self.client.collection_exists(self._collection):
                    raise
            return None
        return self._id_in(config)

    def _changes(
        self, operations: list[dict[str, Any]], note: Callable[[list[Change]], None]
    ) -> tuple[list[Change], Any]:
        self._checked.config = None
        return super()._changes(operations, note)

    def _id_after_checks(self) -> str | None:
        config = self._checked.config
        return self._collection_id() if config is None else self._id_in(config)

    def _id_in(self, config: Any) -> str:
        found = str((getattr(config, "metadata", None) or {}).get(_IDENTITY, ""))
        self._lacks_identity = not found
        return found

    def _add_identity(self) -> None:
        """This needs version 1.16 of the server and of the client, and the right to manage."""
        if not (
            self._can_add_identity and "metadata" in self._models.CollectionConfig.__annotations__
        ):
            return
        with self._staging.locked(_IDENTITY):
            if self._collection_id() != "":
                return
            try:
                with self._client_lock:
                    self.client.update_collection(
                        self._collection, metadata={_IDENTITY: uuid.uuid4().hex}
                    )
            except Exception as error:
                if status_of(error) is None:
                    raise
            self._can_add_identity = self._collection_id() != ""

    def _prepare(self, request: PrepareRequest) -> PrepareResult:
        if self._lacks_identity and request.operations:
            # The prepare itself reports what is wrong with the server.
            with suppress(Exception):
                self._add_identity()
        return super()._prepare(request)

    async def nearest(
        self,
        vector: Any,
        limit: int = 10,
        where: Mapping[str, Any] | Any = None,
        using: str | None = None,
        *,
        among: Collection[str] | None = None,
    ) -> list[Match]:
        """Return the committed vectors that are nearest to `vector`, nearest first.

        Args:
            vector: The query vector. To search with a sparse vector, pass a `SparseVector`, or a
                dict with the keys "indices" and "values".
            limit: The maximum number of matches.
            where: Restricts the search by payload. Give one value or a list of values for a field,
                as in `{"by": "ann", "year": [2030, 2031]}`. You can also pass a Qdrant `Filter`.
            using: The name of the vector to search, if the collection has several.
            among: Restricts the search to these keys. Unlike `where`, this works even if the points
                have no payload, and the collection has no payload index.
        """
        if hasattr(vector, "model_dump") and not isinstance(vector, self._models.SparseVector):
            raise ValueError(
                f"nearest() needs a vector, got a {type(vector).__name__}; for other queries, "
                "call store.client.query_points()"
            )
        vector, where = snapshot((vector, where))
        keys = None if among is None else list(among)
        return await in_thread(self._nearest, vector, limit, where, using, keys)

    def _nearest(
        self, vector: Any, limit: int, where: Any, using: str | None, keys: list[str] | None
    ) -> list[Match]:
        models = self._models
        wanted = plain_json(vector)
        others = self._filter(where) if isinstance(where, Mapping) else where
        if keys is None:
            return self._query(wanted, limit, others, using, {})
        with self._client_lock:
            config = self.client.get_collection(self._collection).config
        # Versions before 1.13 have no strict mode.
        strict = getattr(config, "strict_mode_config", None)
        found: list[Match] = []
        size = getattr(strict, "condition_max_size", None) or _KEYS_PER_REQUEST
        stored = self._find([key for key in keys if len(self._ids_of(key)) > 1], with_values=False)
        keys_by_id = {stored[key][0].id if stored.get(key) else _id_of(key): key for key in keys}
        for some in batches(list(keys_by_id), size):
            # `should` with a single condition makes that condition mandatory.
            ids = models.HasIdCondition(has_id=list(some))
            filter = models.Filter(should=[ids], must=None if others is None else [others])
            matches = self._query(wanted, limit, filter, using, keys_by_id)
            if (
                len(matches) < min(limit, len(some))
                and not self._is_local
                and getattr(strict, "search_allow_exact", None) is not False
            ):
                # In a large collection, a filtered index search can miss points.
                exact = models.SearchParams(exact=True)
                matches = self._query(wanted, limit, filter, using, keys_by_id, search_params=exact)
            found += matches
        if len(keys) > size or len(found) > limit:
            is_distance = _distance_of(config.params, using) in ("Euclid", "Manhattan")
            found.sort(key=lambda match: match.score, reverse=not is_distance)
        return found[:limit]

    def _query(
        self,
        vector: Any,
        limit: int,
        filter: Any,
        using: str | None,
        keys_by_id: Mapping[int | str, str],
        **more: Any,
    ) -> list[Match]:
        # A put takes a sparse vector as a dict, but the client's search does not.
        if isinstance(vector, Mapping) and vector.keys() == {"indices", "values"}:
            vector = self._models.SparseVector(**vector)
        try:
            with self._client_lock:
                found = self.client.query_points(
                    self._collection,
                    query=vector,
                    using=using,
                    query_filter=filter,
                    limit=limit,
                    **more,
                )
        except Exception as error:
            # Match on the message, because the exception class depends on the client's protocol.
            needed_index = _NEEDED_INDEX.search(str(error))
            if needed_index is None:
                raise
            field, kind = needed_index["field"], needed_index["kind"] or "keyword"
            raise InvalidRequest(
                f"the collection '{self._collection}' is in strict mode, so filtering on the "
                f"field '{field}' requires an index; create it with "
                f"client.create_payload_index({self._collection!r}, {field!r}, {kind!r})"
            ) from error
        return [
            Match(
                keys_by_id.get(point.id) or _key_of(point), point.score, _without_key(point.payload)
            )
            for point in found.points
        ]

    def _cosine_scale(self, using: str | None) -> int | None:
        """Return 1 if the scores of `nearest` are cosine similarities."""
        with self._client_lock:
            parameters = self.client.get_collection(self._collection).config.params
        return 1 if _distance_of(parameters, using) == "Cosine" else None

    def _clean_traces(self, keys: list[str]) -> list[str]:
        """Overwrite the deleted points in the SQLite file of local mode."""
        if not (folder := self.client.init_options.get("path")):
            return []
        with self._client_lock:
            names = {it.alias_name: it.collection_name for it in self.client.get_aliases().aliases}
            name = names.get(self._collection, self._collection)
            if exists(file := f"{folder}/collection/{name}/storage.sqlite"):
                with closing(sqlite3.connect(file)) as connection:
                    connection.execute("VACUUM")
        return []

    def _location(self) -> str:
        return self._collection

    def _area_name(self) -> str:
        return f"{self.store_name}_{self._collection}"

    def _length_for_ever(self) -> int | None:
        """Return the collection's dimensions, or None if it uses named vectors."""
        with self._client_lock:
            if not self.client.collection_exists(self._collection):
                raise ConfigError(_NO_COLLECTION.format(self._collection))
            vectors = self.client.get_collection(self._collection).config.params.vectors
        return getattr(vectors, "size", None)

    def _close_all(self) -> None:
        super()._close_all()
        self._client.close()

    def _refusal_of(self, error: Exception) -> str | None:
        words = refusal_of_client(error)
        if words is None or not self._is_local:
            return words
        # Local mode has no 404 status to indicate a missing collection.
        with self._client_lock:
            is_there = self.client.collection_exists(self._collection)
        return words if is_there else None

    def _filter(self, where: Mapping[str, Any]) -> Any:
        models = self._models

        def condition(name: str, value: Any) -> Any:
            if _is_number(value):
                # Use a range, because a match condition distinguishes 1 from 1.0.
                return models.FieldCondition(key=name, range=models.Range(gte=value, lte=value))
            if isinstance(value, (str, int)):
                match = models.MatchValue(value=value)
            elif any(map(_is_number, value)):
                return models.Filter(should=[condition(name, one) for one in value])
            else:
                match = models.MatchAny(any=list(value))
            return models.FieldCondition(key=name, match=match)

        return models.Filter(must=[condition(name, value) for name, value in where.items()])

    def _point(self, key: str, id: int | str, value: Any) -> Any:
        point = plain_point(value)
        payload = point["payload"] if str(id) == key else {**point["payload"], _KEY: key}
        return self._models.PointStruct(id=id, vector=as_list(point["vector"]), payload=payload)

    def _check_completed(self, done: Any) -> None:
        if done.status != self._models.UpdateStatus.COMPLETED:
            raise TimeoutError(f"Qdrant has not finished applying the change: {done.status}")

    def _read_collection(self) -> PointRules:
        """Read the collection's constraints from the server."""
        with self._client_lock:
            try:
                found = self.client.get_collection(self._collection)
            except Exception:
                if self.client.collection_exists(self._collection):
                    raise
                raise RefusedForNow(_NO_COLLECTION.format(self._collection)) from None
        self._checked.config = found.config
        collection = PointRules(self._collection, found)
        self._points_per_request = min(
            _POINTS_PER_REQUEST, collection.batch_max or _POINTS_PER_REQUEST
        )
        return collection


def _distance_of(parameters: Any, using: str | None) -> str | None:
    """Return a vector's distance metric, or None for a sparse vector (scored by similarity)."""
    dense = parameters.vectors or {}
    vector = dense.get(using or "") if isinstance(dense, Mapping) else dense
    return None if vector is None else str(vector.distance.value)


def _is_number(value: Any) -> bool:
    """Whether a range filter matches this value exactly. It does not for large integers."""
    if isinstance(value, int) and not isinstance(value, bool):
        return abs(value) <= _EXACT_MAX
    return isinstance(value, float)


def _client_options(client: str | os.PathLike[str]) -> dict[str, str]:
    location = os.fspath(client)
    if location == ":memory:":
        return {"location": location}
    return {"url": location} if "://" in location else {"path": absolute_path(location, "client")}


def _is_local(client: Any) -> bool:
    try:
        client.http  # noqa: B018
    except NotImplementedError:
        return True
    return False


def _id_of(key: str) -> int | str:
    if re.fullmatch(r"0|[1-9][0-9]{0,19}", key) and int(key) <= _NUMBER_MAX:
        return int(key)
    try:
        if str(uuid.UUID(key)) == key:
            return key
    except ValueError:
        pass
    return str(uuid.uuid5(uuid.NAMESPACE_URL, key))


def _key_of(point: Any) -> str:
    return str((point.payload or {}).get(_KEY, point.id))


def _without_key(payload: dict[str, Any] | None) -> dict[str, Any]:
    return {name: value for name, value in (payload or {}).items() if name != _KEY}


def _as_put(vector: Any) -> Any:
    """Convert a vector to the form that a put uses, where sparse vectors are dicts."""
    if isinstance(vector, dict):
        return {name: _as_put(one) for name, one in vector.items()}
    return vector.model_dump() if hasattr(vector, "model_dump") else vector


def _request_bytes(point: dict[str, Any]) -> int:
    """Return the size of a request with one point. For a small one, this is an upper bound."""
    vector = point["vector"]
    size = _REQUEST_OVERHEAD_BYTES + json_bytes(point["payload"])
    for one in vector.values() if isinstance(vector, dict) else [vector]:
        size += _NUMBER_BYTES_MAX * len(one) if hasattr(one, "dtype") else json_bytes(one)
    if size <= _LARGE_BYTES:
        return size
    return _REQUEST_OVERHEAD_BYTES + json_bytes({**point, "vector": as_list(vector)})


def _bytes_of(point: Any) -> int:
    return len(point.model_dump_json())


keep_module_name(__name__)
