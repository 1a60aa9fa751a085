"""`HttpStore` and `store_app`: a store in another process conforms, and survives being killed."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import signal
import threading
import warnings
from collections.abc import AsyncIterator, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from broken_stores import HonestStore
from ledger import Ledger
from programs.http_node import TOKEN, Node
from servers.server_places import free_port
from unanimity import (
    AbortResult,
    ConfigError,
    CoordinationRequest,
    CoordinationResult,
    CoordinationService,
    CoordinationType,
    OperationRequest,
    OperationResult,
    Participant,
    Permanent,
    PrepareRequest,
    StoreError,
    TransactionAborted,
    http_store,
)
from unanimity._coordination.internals import Internals
from unanimity._stores import FencingToken
from unanimity._stores.http_app import Refusal, StoreApp
from unanimity.http_store import HttpStore, store_app
from unanimity.stores import MemoryStore, SqliteStore
from unanimity.testing import StoreWords, check_store
from waiting import until


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    """A process that serves a store, not started yet."""
    node = Node(tmp_path / "there.json")
    # An ephemeral port could be taken by another process while the node restarts.
    node.port = free_port()
    yield node
    node.kill()


def values(node: Node) -> dict[str, str]:
    """Return the values that the remote store has on disk."""
    return HonestStore(str(node.file)).values


def make_store(url: str) -> HttpStore:
    return HttpStore(url, token=TOKEN)


@pytest.mark.long
def test_it_keeps_every_duty_of_the_store_behind_it(node: Node) -> None:
    node.start()
    words = StoreWords(read=lambda _, key: values(node).get(key))
    report = check_store(make_store, node.url, words=words)
    left_out = [result.duty for result in report.duties if result.state != "kept"]
    assert left_out == ["fences"], report


# --- the process there is killed ---------------------------------------------------------------


def request(kind: CoordinationType, name: str) -> CoordinationRequest:
    operations: list[dict[str, Any]] = [
        {"store": store, "type": "put", "key": "k", "value": name} for store in ("here", "there")
    ]
    for operation in operations:
        operation["compensation"] = {"type": "delete", "key": "k"}
    return CoordinationRequest(name, kind, ["here", "there"], operations, 30, "session")


def coordinate(
    node: Node, folder: Path, kind: CoordinationType
) -> tuple[CoordinationResult, Any, int]:
    """Run a coordination while the remote process dies, restart it, and wait for the outcome."""

    async def work() -> tuple[CoordinationResult, Any, int]:
        here = MemoryStore("here")
        there = HttpStore(node.url, "there", token=TOKEN)
        journal = folder / "journal.db"
        stores = {"here": here, "there": there}
        async with CoordinationService(stores, journal=journal) as service:
            asked = asyncio.ensure_future(service.coordinate_transaction(request(kind, "t")))
            code = await asyncio.to_thread(node.ended)
            await asyncio.to_thread(node.start)
            await asked
            return await service.wait_for("t", 60), await here.get("k"), code

    return asyncio.run(work())


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("where", ["before", "after"])
@pytest.mark.parametrize("method", ["prepare_transaction", "commit_transaction"])
def test_a_transaction_is_atomic_when_the_remote_process_is_killed(
    node: Node, tmp_path: Path, where: str, method: str
) -> None:
    node.start(f"{where}#{method}")
    result, here, code = coordinate(node, tmp_path, CoordinationType.TWO_PHASE_COMMIT)
    assert code == -signal.SIGKILL
    there = HonestStore(str(node.file))
    assert there.values.get("k") == here == ("t" if result.success else None)
    assert there.staged == {}
    if method == "commit_transaction":
        assert result.success


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("where", ["before", "after"])
def test_a_step_runs_once_when_the_remote_process_is_killed(
    node: Node, tmp_path: Path, where: str
) -> None:
    node.start(f"{where}#execute_operation")
    result, here, code = coordinate(node, tmp_path, CoordinationType.SAGA_ORCHESTRATION)
    assert (code, result.success, here) == (-signal.SIGKILL, True, "t")
    there = HonestStore(str(node.file))
    assert there.values == {"k": "t"}
    assert list(there.steps.values()) == [{"before": None}]


# --- unknown outcomes are reported as unknown --------------------------------------------------


def ask(store: HttpStore, what: str) -> Any:
    async def work() -> Any:
        step = OperationRequest("t", "t:0", {"type": "put", "key": "k", "value": 1}, 1, {}, 30)
        questions: dict[str, Any] = {
            "prepare": lambda: store.prepare_transaction(PrepareRequest("t", [], 30)),
            "commit": lambda: store.commit_transaction("t"),
            "abort": lambda: store.abort_transaction("t"),
            "list": store.list_prepared_transactions,
            "execute": lambda: store.execute_operation(step),
            "compensate": lambda: store.compensate_operation(step),
        }
        try:
            return await questions[what]()
        finally:
            await store.close()

    return asyncio.run(work())


ASKED = ("prepare", "commit", "abort", "list", "execute", "compensate")


@pytest.mark.parametrize("what", ASKED)
def test_the_outcome_is_unknown_without_a_response(
    what: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # There is no time for a second attempt, but plenty for the first.
    monkeypatch.setattr(http_store, "_BACKOFF_SECONDS", 3600)
    store = HttpStore(f"http://127.0.0.1:{free_port()}/")
    with pytest.raises(
        StoreError, match=f"outcome of {what} in .* is not known: ConnectionRefused"
    ) as caught:
        ask(store, what)
    assert (caught.value.code, caught.value.retryable) == ("store.unknown", True)


def test_a_wrong_token_is_rejected_before_the_store_is_called(node: Node) -> None:
    node.start()
    with pytest.raises(StoreError, match=r"HTTP 401: .*token is missing or invalid"):
        ask(HttpStore(node.url, token="guess"), "prepare")
    with pytest.raises(StoreError, match="HTTP 401"):
        ask(HttpStore(node.url), "commit")
    assert not node.file.exists()


SECRET = "s3cret"


@pytest.mark.parametrize("url", ["ftp://x", "nowhere", "http://", "http://x:y", "http://[::1/x"])
def test_an_invalid_address_is_reported_without_its_password(url: str) -> None:
    for given in (url, url.replace("://", f"://app:{SECRET}@")):
        with pytest.raises(ConfigError, match="expected http://host:port/path") as caught:
            HttpStore(given)
        assert SECRET not in str(caught.value)


def test_user_and_password_of_the_address_are_sent_and_not_shown() -> None:
    asked: list[tuple[str, str | None]] = []

    class Proxy(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            asked.append((self.path, self.headers["authorization"]))
            self.send_response(401)
            self.end_headers()

        def log_message(self, *_: object) -> None: ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        place = f"127.0.0.1:{server.server_port}"
        store = HttpStore(f"http://ann%40shop:{SECRET}%21@{place}/orders?key={SECRET}")
        with pytest.raises(StoreError) as caught:
            ask(store, "commit")
        server.shutdown()
    basic = base64.b64encode(f"ann@shop:{SECRET}!".encode()).decode()
    assert asked == [(f"/orders/commit?key={SECRET}", f"Basic {basic}")]
    shown = f"{caught.value!r} {caught.value} {store!r}"
    assert f"http://{place}/orders" in shown and SECRET not in shown


def test_a_token_is_one_line_and_in_no_message(node: Node) -> None:
    node.start()
    # A token that is read from a file ends with a newline.
    assert ask(HttpStore(node.url, token=f"{TOKEN}\n"), "list") == []
    for token in (f"{SECRET}\n{SECRET}", f"{SECRET}\x1b", " \n", SECRET.encode()):
        for make in (lambda token: HttpStore(node.url, token=token), app_with):
            with pytest.raises(ConfigError, match="token") as caught:
                make(token)
            assert SECRET not in str(caught.value)
    with pytest.raises(ConfigError, match="use only one of them"):
        HttpStore("http://ann:pw@127.0.0.1/", token=TOKEN)


def test_while_a_token_is_replaced_the_old_and_the_new_one_are_taken() -> None:
    app = app_with(f"{TOKEN}\nprevious: the old one\n")
    for token, is_taken in ((TOKEN, True), ("the old one", True), ("previous: the old one", False)):
        scope = {"headers": [(b"authorization", f"Bearer {token}".encode())]}
        if is_taken:
            app._check_token(scope)
        else:
            with pytest.raises(Refusal):
                app._check_token(scope)


def app_with(token: Any) -> Any:
    return store_app(MemoryStore("memory"), token, insecure=token is None)


def test_a_forked_child_uses_its_own_threads(node: Node) -> None:
    node.start()
    store = HttpStore(node.url, token=TOKEN)

    async def work() -> list[str]:
        return await store.list_prepared_transactions()

    assert asyncio.run(work()) == []
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        child = os.fork()
    if child == 0:
        code = 1
        with contextlib.suppress(BaseException):
            code = int(asyncio.run(work()) != [])
        os._exit(code)
    assert os.waitpid(child, 0)[1] == 0
    asyncio.run(store.close())


def test_steps_whose_ids_read_the_same_when_joined_are_both_done() -> None:
    done: list[tuple[str, str]] = []

    class Clerk(Ledger):
        async def execute_operation(self, request: OperationRequest) -> OperationResult:
            await asyncio.sleep(0)
            done.append((request.transaction_id, request.operation_id))
            return OperationResult("clerk", "SUCCESS")

    async def work() -> None:
        app = store_app(Clerk("left"), insecure=True)
        ids = [("shop", "eu:pay"), ("shop:eu", "pay"), ("shop%3Aeu", "pay"), ("shop", "eu%3Apay")]
        steps = [OperationRequest(saga, step, {"type": "pay"}, 1, {}, 1) for saga, step in ids]
        answers = await asyncio.gather(*(post(app, "/execute", vars(step)) for step in steps))
        assert {status for status, _ in answers} == {200}
        assert sorted(done) == sorted(ids)

    asyncio.run(work())


async def test_the_application_rejects_a_field_that_its_store_would_ignore() -> None:
    seats = MemoryStore("there")
    app = store_app(seats, insecure=True)
    put = {"store": "seats", "type": "put", "key": "k", "value": "bob", "exists": False}
    prepare = {"transaction_id": "t", "operations": [put], "timeout_seconds": 5}
    for path, body in (
        ("/prepare", {**prepare, "fencing_tokens": {}}),
        ("/execute", vars(OperationRequest("saga", "book", put, 1, {}, 5))),
    ):
        status, answer = await post(app, path, body)
        assert status == 200 and "'exists'" in (answer.get("reason") or answer["error_message"])
    assert await seats.get("k") is None and not await seats.list_prepared_transactions()


def test_a_native_store_behind_the_application_does_and_undoes_steps(tmp_path: Path) -> None:
    async def work() -> None:
        rows = SqliteStore(tmp_path / "rows.db", "there")
        app = store_app(rows, insecure=True)
        create = {"type": "execute", "statement": "CREATE TABLE t (n INTEGER)"}
        insert = {
            "type": "execute",
            "statement": "INSERT INTO t VALUES (?) RETURNING n",
            "parameters": [{"$result": "first", "path": ["n"]}],
            "compensation": {"type": "execute", "statement": "DELETE FROM t"},
        }
        first = OperationRequest("saga", "create", create, 1, {}, 5)
        second = OperationRequest("saga", "insert", insert, 1, {"first": {"n": 7}}, 5)
        for step in (first, second, second):
            status, answer = await post(app, "/execute", vars(step))
            assert (status, answer["status"]) == (200, "SUCCESS"), answer
        assert await rows.fetch("SELECT n FROM t") == [{"n": 7}]
        for _ in range(2):
            status, answer = await post(app, "/compensate", vars(second))
            assert (status, answer["status"]) == (200, "SUCCESS"), answer
        assert await rows.fetch("SELECT n FROM t") == []
        wrong = OperationRequest("saga", "slip", {"type": "execute", "statement": "?"}, 1, {}, 5)
        status, answer = await post(app, "/execute", vars(wrong))
        assert (status, answer["status"], answer["retryable"]) == (200, "FAILED", False)
        await rows.close()

    asyncio.run(work())


@contextlib.asynccontextmanager
async def service_with(there: Any) -> AsyncIterator[CoordinationService]:
    """A service that reaches this store over HTTP."""
    import uvicorn

    port, app = free_port(), store_app(there, insecure=True)
    server = uvicorn.Server(uvicorn.Config(app, port=port, log_config=None, lifespan="off"))
    serving = asyncio.ensure_future(server.serve())
    await until(lambda: server.started, "the server starts")
    stores = {"here": MemoryStore("here"), "there": HttpStore(f"http://127.0.0.1:{port}")}
    try:
        async with CoordinationService(stores, journal="memory:") as service:
            yield service
    finally:
        server.should_exit = True
        await serving


async def test_a_rejection_names_the_operation_as_the_request_does() -> None:
    async with service_with(MemoryStore("there")) as service:
        for name, more, expected in ("t", {}, "t:2"), ("u", {"operation_id": "u:7"}, "u:7"):
            with pytest.raises(TransactionAborted, match=f"operation '{expected}'"):
                async with service.transaction(coordination_id=name) as tx:
                    tx.add("here", "put", key="a", value=1)
                    tx.add("there", "put", key="a", value=1)
                    tx.add("there", "check", key="b", value=1, **more)


async def test_the_rows_of_a_statement_reach_the_caller(tmp_path: Path) -> None:
    rows = SqliteStore(tmp_path / "rows.db")
    async with service_with(rows) as service, service.transaction() as tx:
        tx.add("here", "put", key="a", value=1)
        tx.add("there", "execute", statement="CREATE TABLE t (a)")
        insert = "INSERT INTO t VALUES (?) RETURNING a"
        ids = [tx.add("there", "execute", statement=insert, parameters=[it]) for it in (7, b"x")]
    await rows.close()
    assert {id: it["rows"] for id, it in tx.result.results.items()} == {
        ids[0]: [{"a": 7}],
        ids[1]: [{"a": b"x"}],
    }


@pytest.mark.parametrize("kind", ["two_phase_commit", "saga_orchestration"])
async def test_the_remote_store_forgets_a_removed_coordination(kind: str) -> None:
    class Forgetful(MemoryStore):
        async def forget_transactions(self, transaction_ids: list[str]) -> None:
            forgotten.extend(transaction_ids)

    forgotten: list[str] = []
    async with service_with(there := Forgetful("there")) as service:
        for value in (1, 2):
            put = {"store": "there", "type": "put", "key": "k", "value": value}
            operations = [put | {"compensation": None}]
            order = CoordinationRequest("order", CoordinationType(kind), ["there"], operations)
            assert await service.coordinate_transaction(order)
            await service.wait_for("order")
            assert await there.get("k") == value
            await Internals(service).remove_finished(0)
    assert forgotten == ["order", "order"]


@pytest.mark.parametrize("status", [400, 404, 405, 501])
async def test_a_server_without_forget_does_not_block_retention(monkeypatch, status: int) -> None:
    async def call_store(app: Any, method: str, body: Any) -> Any:
        return (status, {}) if method == "forget" else await original(app, method, body)

    original = StoreApp._call_store
    monkeypatch.setattr(StoreApp, "_call_store", call_store)
    async with service_with(MemoryStore("there")) as service:
        async with service.transaction("order") as tx:
            tx.add("there", "put", key="k", value=1)
        await service.wait_for("order")
        await until(lambda: Internals(service).remove_finished(0))


# --- the application ---------------------------------------------------------------------------


async def post(
    app: Any, path: str, body: object, method: str = "POST", **headers: str
) -> tuple[int, Any]:
    """Call the application as an ASGI server would."""
    text = body if isinstance(body, bytes) else json.dumps(body).encode()
    sent: list[dict[str, Any]] = []

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": text, "more_body": False}

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    pairs = [(name.encode(), value.encode()) for name, value in headers.items()]
    await app({"type": "http", "method": method, "path": path, "headers": pairs}, receive, send)
    return sent[0]["status"], json.loads(sent[1]["body"])


PREPARE = {"transaction_id": "t", "operations": [], "timeout_seconds": 1, "fencing_tokens": {}}


def test_bad_requests_are_rejected_before_the_store_is_called() -> None:
    async def work() -> None:
        ledger = Ledger("left")
        app = store_app(ledger, insecure=True)
        assert (await post(app, "/prepare", PREPARE, "GET"))[0] == 405
        assert (await post(app, "/jump", {}))[0] == 404
        assert (await post(app, "/prepare", b"{"))[0] == 400
        assert (await post(app, "/prepare", []))[0] == 400
        assert (await post(app, "/prepare", {"transaction_id": "t"}))[0] == 400
        assert (await post(app, "/prepare", b" " * (17 << 20)))[0] == 413
        assert (await post(app, "/execute", {}))[0] == 501
        assert ledger.calls == []
        status, answer = await post(app, "/deep/down/prepare", PREPARE)
        assert (status, answer["vote"]) == (200, "COMMIT")

    asyncio.run(work())


def test_concurrent_duplicate_requests_call_the_store_once() -> None:
    async def work() -> None:
        ledger = Ledger("left")
        ledger.gate = asyncio.Event()
        app = store_app(ledger, insecure=True)
        both = [asyncio.ensure_future(post(app, "/prepare", PREPARE)) for _ in range(2)]
        while not ledger.calls:
            await asyncio.sleep(0)
        # Cancelling one caller does not affect the other.
        both[0].cancel()
        ledger.gate.set()
        assert (await both[1])[1]["vote"] == "COMMIT"
        assert ledger.asked("prepare") == 1

    asyncio.run(work())


async def test_a_compensation_waits_for_its_step_after_the_caller_has_left() -> None:
    shop, log, may_end = Participant("shop"), [], asyncio.Event()

    @shop.operation("book")
    async def book(_: OperationRequest) -> None:
        log.append("begin")
        await may_end.wait()
        log.append("end")

    @book.compensation
    async def release(request: OperationRequest) -> None:
        log.append(f"undo {request.transaction_id}")

    def send(path: str, saga: str) -> asyncio.Future[Any]:
        step = OperationRequest(saga, "room", {"type": "book"}, 1, {}, 5)
        return asyncio.ensure_future(post(app, path, vars(step)))

    app = store_app(shop, insecure=True)
    booking = send("/execute", "trip")
    await until(lambda: log)
    booking.cancel()
    undoing = send("/compensate", "trip")
    await send("/compensate", "other")
    may_end.set()
    await undoing
    assert log == ["begin", "undo other", "end", "undo trip"]


def test_an_exception_in_the_store_leaves_the_outcome_unknown() -> None:
    class Raising(Ledger):
        def execute_operation(self, request: OperationRequest) -> Any:
            raise Permanent("there is no such guest")

    async def work() -> None:
        store = Raising("left")
        store.answer = RuntimeError("the disk is on fire")
        app = store_app(store, insecure=True)
        status, answer = await post(app, "/prepare", PREPARE)
        assert (status, answer["error"]) == (500, "RuntimeError: the disk is on fire")
        store.commit_answer = AbortResult("left", "SUCCESS")
        status, answer = await post(app, "/commit", {"transaction_id": "t"})
        assert (status, "returned AbortResult(" in answer["error"]) == (500, True)
        step = OperationRequest("t", "t:0", {"type": "book"}, 1, {}, 1)
        status, answer = await post(app, "/execute", vars(step))
        assert (status, answer["status"], answer["retryable"]) == (200, "FAILED", False)
        assert answer["error_message"] == "there is no such guest"

    asyncio.run(work())


def test_fencing_tokens_and_the_trace_arrive() -> None:
    async def work() -> None:
        ledger = Ledger("left")
        trace = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}
        body = {**PREPARE, "fencing_tokens": {"left/k": [7, "shared"]}, "metadata": trace}
        await post(store_app(ledger, insecure=True), "/prepare", body)
        assert ledger.requests[0].metadata == trace
        (token,) = ledger.requests[0].fencing_tokens.values()
        assert isinstance(token, FencingToken)
        assert (token, token.lock_type) == (7, "shared")

    asyncio.run(work())


def test_an_object_without_any_method_is_no_store() -> None:
    with pytest.raises(ConfigError, match="implements none of the store methods"):
        store_app(object())


def test_a_store_is_not_served_to_everyone_by_default() -> None:
    for options in ({}, {"token": None}, {"insecure": "false"}):
        with pytest.raises(ConfigError, match=r"pass token=.*insecure=True"):
            store_app(MemoryStore("there"), **options)
