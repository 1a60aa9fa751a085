"""A change that a `StagedStore` permanently rejects after the decision is held for an operator,
with the store's error message, and does not block other work.
"""

from __future__ import annotations

import asyncio
import json
import socket
import ssl
from pathlib import Path
from typing import Any

import pytest

from servers.server_places import free_port
from unanimity import (
    CoordinationService,
    CoordinationType,
    InvalidRequest,
    Permanent,
    PrepareRequest,
    TransactionAborted,
    TransactionFailed,
)
from unanimity._stores import http_protocol
from unanimity._stores.lazy_client import Client
from unanimity._stores.refusals import denial_of, refusal_of
from unanimity.cli import main
from user_code.staged_folder import Folder
from waiting import until


class Picky(Folder):
    """Rejects the value "bad" while `is_strict` is set, but only at write time."""

    is_strict = True
    rejections = 0
    error: type[Exception] = ValueError

    def write(self, key: str, value: Any) -> None:
        if value == "bad" and self.is_strict:
            self.rejections += 1
            raise self.error("no bad values, says the server")
        super().write(key, value)


class Alerts:
    """An alerting service that records its alerts."""

    def __init__(self) -> None:
        self.texts: list[str] = []

    async def send_alert(
        self, severity: str, title: str, message: str, details: dict[str, Any]
    ) -> None:
        self.texts.append(f"{title}: {message}")


async def put(service: CoordinationService, name: str, **values: Any) -> None:
    async with service.transaction(coordination_id=name) as tx:
        for key, value in values.items():
            tx.add("folder", "put", key=key, value=value)


@pytest.mark.parametrize("error", [ValueError, Permanent])
@pytest.mark.parametrize("outcome", ["commit", "abort"])
def test_a_refused_change_is_held_until_an_operator_applies_or_drops_it(
    outcome: str, error: type[Exception], tmp_path: Path
) -> None:
    async def work() -> None:
        store, alerts = Picky(str(tmp_path)), Alerts()
        store.error = error
        journal = tmp_path / "journal.db"
        async with CoordinationService(
            {"folder": store}, journal=journal, alerting_service=alerts
        ) as service:
            with pytest.raises(TransactionFailed, match="no bad values, says the server"):
                await put(service, "t", a="good", b="bad", c="good")
            assert [await store.get(key) for key in "abc"] == ["good", None, "good"]
            await until(lambda: "no bad values, says the server" in "".join(alerts.texts))
            # Other keys are not blocked.
            await put(service, "u", d="good")
        # The same holds after a restart.
        async with CoordinationService({"folder": store}, journal=journal) as service:
            await put(service, "v", e="good")
            with pytest.raises(InvalidRequest, match=r"still rejects the change: .*no bad values"):
                await service.resolve("t", "commit", "the rule is gone")
            store.is_strict = outcome == "abort"
            await service.resolve("t", outcome, "somebody has decided")
            assert await store.get("b") == ("bad" if outcome == "commit" else None)
            assert await store.list_prepared_transactions() == []
            await put(service, "w", b="good")
            assert await store.get("b") == "good"

    asyncio.run(work())


@pytest.mark.parametrize("outcome", ["commit", "abort"])
def test_the_command_line_decides_for_the_next_process(outcome: str, tmp_path: Path) -> None:
    journal = tmp_path / "journal.db"

    async def work(is_decided: bool) -> None:
        store = Picky(str(tmp_path))
        store.is_strict = not is_decided
        async with CoordinationService({"folder": store}, journal=journal) as service:
            if not is_decided:
                with pytest.raises(TransactionFailed):
                    await put(service, "t", a="bad")
                return
            while await store.list_prepared_transactions():
                await asyncio.sleep(0.01)
            assert await store.get("a") == ("bad" if outcome == "commit" else None)
            await put(service, "next", a="good")

    asyncio.run(work(is_decided=False))
    # Only a service can apply the change, which it does once the cause is fixed.
    code = main(["resolve", "t", outcome, "--reason", "why", "--journal", str(journal)])
    assert code == (1 if outcome == "commit" else 0)
    asyncio.run(asyncio.wait_for(work(is_decided=True), 60))


class Reworded(Picky):
    """Describes a held change in other words, and sends its responses through the HTTP format."""

    is_remote = False

    def _hold_back(self, *arguments: Any) -> str:
        super()._hold_back(*arguments)
        return "kept for later"

    async def commit_transaction(self, transaction_id: str) -> Any:
        result = await super().commit_transaction(transaction_id)
        if not self.is_remote:
            return result
        body = http_protocol.to_wire(http_protocol.answer_body("commit", result))
        return http_protocol.read_answer("commit", "folder", http_protocol.from_wire(body))


@pytest.mark.parametrize("is_remote", [False, True])
async def test_a_hold_does_not_depend_on_its_message(is_remote: bool, tmp_path: Path) -> None:
    journal = str(tmp_path / "journal.db")
    store = Reworded(str(tmp_path))
    store.is_remote = is_remote
    async with CoordinationService({"folder": store}, journal=journal) as service:
        with pytest.raises(TransactionFailed, match="kept for later"):
            await put(service, "t", a="bad")
    command = ["resolve", "t", "commit", "--reason", "why", "--journal", journal]
    assert await asyncio.to_thread(main, command) == 1
    store.is_strict = False
    async with CoordinationService({"folder": store}, journal=journal):
        await until(lambda: store.read("a") == "bad")


def test_an_outage_after_the_decision_is_no_refusal(tmp_path: Path) -> None:
    async def work() -> None:
        store = Picky(str(tmp_path))
        store.error = ConnectionError
        async with CoordinationService({"folder": store}, journal="memory:") as service:
            committing = asyncio.ensure_future(put(service, "t", a="bad"))
            await until(lambda: store.rejections)
            store.is_strict = False
            await committing
            assert await store.get("a") == "bad"

    asyncio.run(work())


class Distant(Folder):
    """Uses a client that connects lazily, and raises ValueError if the server is down."""

    def __init__(self, folder: str, port: int) -> None:
        super().__init__(folder)
        self._client = Client(None, lambda: self._connect(port), lambda made: made.close())

    @staticmethod
    def _connect(port: int) -> socket.socket:
        try:
            return socket.create_connection(("127.0.0.1", port))
        except ConnectionError:
            raise ValueError("Could not connect to a server. Are you sure it is running?")  # noqa: B904

    def check_value(self, key: str, value: Any) -> None:
        self._client.get()

    def write(self, key: str, value: Any) -> None:
        self._client.get()
        super().write(key, value)

    def _close_all(self) -> None:
        super()._close_all()
        self._client.close()


class OwnClient(Distant):
    """The same store as a user would write it, which propagates the client's error."""

    def __init__(self, folder: str, port: int) -> None:
        super().__init__(folder, port)
        self._port = port

    def check_value(self, key: str, value: Any) -> None:
        self._connect(self._port).close()

    def write(self, key: str, value: Any) -> None:
        self._connect(self._port).close()
        Folder.write(self, key, value)


@pytest.mark.parametrize("kind", [Distant, OwnClient])
def test_a_server_that_is_down_at_a_restart_gets_the_decided_change_when_it_is_back(
    kind: type[Distant], tmp_path: Path
) -> None:
    async def work() -> None:
        port = free_port()
        with socket.create_server(("127.0.0.1", port)):
            first = kind(str(tmp_path), port)
            await first.prepare_transaction(
                PrepareRequest("t", [{"type": "put", "key": "a", "value": "good"}], 30)
            )
            await first.close()
        # The server is down during the restart.
        store = kind(str(tmp_path), port)
        for _ in range(2):
            with pytest.raises((ConnectionError, ValueError), match="Could not connect"):
                await store.commit_transaction("t")
            assert await store.list_prepared_transactions() == ["t"]
        async with CoordinationService({"folder": store}, journal="memory:") as service:
            with pytest.raises(TransactionAborted, match="Could not connect") as aborted:
                await put(service, "u", b="good")
            assert aborted.value.code == "transaction.aborted.no_vote"
        with socket.create_server(("127.0.0.1", port)):
            assert (await store.commit_transaction("t")).status == "SUCCESS"
            assert await store.get("a") == "good"
            await store.close()

    asyncio.run(work())


def test_a_step_that_the_store_refuses_ends_its_saga(tmp_path: Path) -> None:
    async def work() -> None:
        store = Picky(str(tmp_path))
        async with CoordinationService({"folder": store}, journal="memory:") as service:
            saga = CoordinationType.SAGA_ORCHESTRATION
            undo = {"type": "delete", "key": "a"}
            with pytest.raises(TransactionAborted, match="no bad values"):
                async with service.transaction(coordination_type=saga) as tx:
                    tx.add("folder", "put", key="a", value="good", compensation=undo)
                    tx.add("folder", "put", key="b", value="bad", compensation=None)
            await put(service, "next", a="new", b="new")

    asyncio.run(work())


class Answer:
    """The response of an HTTP client."""

    def __init__(self, status_code: int) -> None:
        self.status_code = status_code


def error(kind: type[Exception] = RuntimeError, **attributes: Any) -> Exception:
    made = kind("why")
    vars(made).update(attributes)
    return made


def test_permanent_errors_are_distinguished_from_transient_ones() -> None:
    from_botocore = {"ResponseMetadata": {"HTTPStatusCode": 400}}
    final = [
        ValueError("why"),
        Permanent("why"),
        error(response=Answer(422)),
        error(status_code=413),
        error(response=from_botocore),
        error(code=lambda: 400),
        error(type("IntegrityError", (Exception,), {})),
    ]
    try:
        try:
            raise ConnectionRefusedError("refused")
        except ConnectionError:
            raise ValueError("why")  # noqa: B904
    except ValueError as raised:
        in_place_of_an_outage = raised
    passing = [
        in_place_of_an_outage,
        ssl.SSLCertVerificationError("why"),
        ConnectionError("why"),
        TimeoutError("why"),
        TypeError("a mistake in the store's code"),
        json.JSONDecodeError("a proxy's page", "<html>", 0),
        error(response=Answer(500)),
        error(status_code=429),
        error(status_code=403),
    ]
    assert [refusal_of(one) for one in final] == ["why"] * len(final)
    assert [refusal_of(one) for one in passing] == [None] * len(passing)
    assert denial_of(error(status_code=403)) == "why"
    # chromadb replaces its client's error with a plain Exception.
    try:
        try:
            raise error(response=Answer(413))
        except RuntimeError:
            raise Exception("Payload too large")  # noqa: B904
    except Exception as raised:
        assert refusal_of(raised) == "Payload too large"
