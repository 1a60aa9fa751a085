"""The crash duties: a child process uses the store and gets SIGKILL, then the store is reopened.

They do not apply to a store with `is_volatile`. Invariants: only the child is killed, by its
process id; a call that the child did not report as finished counts as in progress, never as done.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import subprocess
import sys
import tempfile
from typing import Any

from .._base.timeouts import with_timeout
from .._engine import values_from_json, values_to_json
from .._stores import OperationRequest
from ._duties import STEPS, TWO_PHASE, Broken, Duties, DutyFixture, Unsupported, expect
from ._fork_server import ForkedProcess, shared
from ._recorded_store import Call
from ._steps import compensated, executed

ROUNDS = 4
TRANSACTIONS = 6
_CHILD_SECONDS = 60.0
DUTIES = Duties(*TWO_PHASE, is_durable=True)

Script = list[tuple[str, Any]]
Answers = dict[int, Any]
"""The result of each call that a child has started, by number. None if it did not finish."""


async def run_and_kill(bench: DutyFixture, script: Script, lines: int | None = None) -> Answers:
    """Run a script in a child, and kill the child at the end or after `lines` lines of output.

    The store is closed in this process while the child runs.
    """
    order = {
        "path": sys.path,
        "make": bench.factory_name,
        "arguments": bench.arguments,
        "seconds": bench.seconds,
        "script": script,
    }
    try:
        text = values_to_json(order, "the script").encode() + b"\n"
    except ValueError as error:
        raise Unsupported(f"the operations cannot be sent to a child process: {error}") from None
    await bench.close()
    try:
        lines_read = await _run(text, lines)
    finally:
        await bench.open()
    _record_history(bench, script, lines_read)
    answers: Answers = {line["begun"]: None for line in lines_read if "begun" in line}
    return answers | {line["ended"]: line["answer"] for line in lines_read if "ended" in line}


async def _run(order: bytes, lines: int | None) -> list[dict[str, Any]]:
    parent_end, child_end = socket.socketpair()
    with tempfile.TemporaryFile() as stderr_file:
        with child_end:
            child = shared().start(
                ["-m", "unanimity.testing._child"],
                stdin=child_end.fileno(),
                stdout=child_end.fileno(),
                stderr=stderr_file.fileno(),
            )
        reader, writer = await asyncio.open_connection(sock=parent_end, limit=1 << 24)
        try:
            writer.write(order)
            lines_read = await with_timeout(_read_lines(child, reader, lines), _CHILD_SECONDS)
        except asyncio.TimeoutError:
            raise Broken(f"the child process did not finish within {_CHILD_SECONDS:g} s") from None
        finally:
            child.kill()
            await asyncio.to_thread(child.wait)
            writer.close()
        if not lines_read:
            stderr_file.seek(0)
            message = stderr_file.read().decode(errors="replace")[-1000:]
            raise Broken(f"the child process could not open the store: {message}")
    return lines_read


async def _read_lines(
    child: ForkedProcess | subprocess.Popen[bytes], reader: asyncio.StreamReader, lines: int | None
) -> list[dict[str, Any]]:
    lines_read: list[dict[str, Any]] = []
    # A child that exits before reading its input resets the connection.
    with contextlib.suppress(ConnectionResetError):
        while line := await reader.readline():
            lines_read.append(values_from_json(line.decode()))
            if "all" in lines_read[-1] or len(lines_read) == lines:
                child.kill()
                break
        # Include complete lines that were written before the kill took effect.
        rest = await reader.read()
        lines_read += [values_from_json(line.decode()) for line in rest.split(b"\n")[:-1]]
    return lines_read


def _record_history(bench: DutyFixture, script: Script, lines_read: list[dict[str, Any]]) -> None:
    answered = {line["ended"]: line["history"] for line in lines_read if "ended" in line}
    for number in (line["begun"] for line in lines_read if "begun" in line):
        what, arguments = script[number]
        transaction = arguments["transaction_id" if what == "execute" else 0]
        text = answered.get(number, f"{what} -> killed before it responded")
        request, _, answer = text.rpartition(" -> ")
        bench.store.history.append(Call(transaction, f"in a child: {request}", answer))
    bench.store.history.append(Call("", "kill the child and reopen the store", "open"))


async def prepared_in_child(bench: DutyFixture) -> tuple[str, str]:
    """Prepare in a child, and kill it after its vote. Returns the transaction and its key."""
    transaction, key = bench.transaction(), bench.key()
    script: Script = [("prepare", [transaction, bench.put(key, "one")]), ("list", [transaction])]
    output = await run_and_kill(bench, script)
    vote = output.get(0)
    expect(
        vote == "COMMIT", f"expected a COMMIT vote for one valid operation, got {vote}", transaction
    )
    if output.get(1):
        message = "the transaction was listed as prepared before the kill, but not after it"
        expect(await bench.is_listed(transaction) is True, message, transaction)
    await bench.expect_value(
        key, None, "the transaction was only prepared before the kill", transaction
    )
    return transaction, key


@DUTIES.add("close-keeps", "prepared transactions stay prepared when the store is closed")
async def kept_by_close(bench: DutyFixture) -> None:
    """Prepared transactions survive closing the store."""
    transaction, key = await bench.prepared()
    await bench.close()
    await bench.open()
    await bench.end("commit", transaction)
    message = "the transaction was prepared, then committed after the store was reopened"
    await bench.expect_value(key, "one", message, transaction)


@DUTIES.add(
    "kill-then-commit",
    "a COMMIT vote survives a kill: the next process can commit the transaction",
    needs_child=True,
)
async def commit_after_kill(bench: DutyFixture) -> None:
    """After a COMMIT vote and a kill, the next process can commit."""
    transaction, key = await prepared_in_child(bench)
    await bench.end("commit", transaction)
    message = "the transaction was prepared before the kill and committed after it"
    await bench.expect_value(key, "one", message, transaction)
    await bench.end("commit", transaction)
    await bench.expect_not_listed(transaction, "the transaction was committed")


@DUTIES.add(
    "kill-then-abort",
    "the next process can abort a transaction that a killed process prepared",
    needs_child=True,
)
async def abort_after_kill(bench: DutyFixture) -> None:
    """After a kill, the next process can abort, which frees the key."""
    transaction, key = await prepared_in_child(bench)
    await bench.end("abort", transaction)
    await bench.expect_value(key, None, "the transaction was aborted after the kill", transaction)
    await bench.expect_not_listed(transaction, "the transaction was aborted")
    await bench.expect_free_key(key, transaction)


@DUTIES.add(
    "kill-after-commit",
    "an acknowledged commit survives a kill, and is not applied twice",
    needs_child=True,
)
async def committed_stays(bench: DutyFixture) -> None:
    """An acknowledged commit survives a kill, and repeating it has no effect."""
    transaction, key = bench.transaction(), bench.key()
    script: Script = [("prepare", [transaction, bench.put(key, "one")]), ("commit", [transaction])]
    output = await run_and_kill(bench, script)
    message = f"expected commit to return SUCCESS, got {output.get(1)}"
    expect(output.get(1) == "SUCCESS", message, transaction)
    await bench.expect_value(key, "one", "the commit was acknowledged before the kill", transaction)
    after = await bench.commit(key, "two")
    await bench.end("commit", transaction)
    message = "a commit that was repeated after the kill was applied twice"
    await bench.expect_value(key, "two", message, transaction, after)


@DUTIES.add(
    "kill-anywhere",
    "after a kill at any moment, every transaction is applied completely or not at all",
    needs_child=True,
)
async def kills_anywhere(bench: DutyFixture) -> None:
    """After kills at random moments, every transaction is applied completely or not at all."""
    for _ in range(ROUNDS):
        work = [(bench.transaction(), bench.key(), bench.key()) for _ in range(TRANSACTIONS)]
        script: Script = []
        for transaction, one, two in work:
            operations = [bench.put(one, "one"), bench.put(two, "two")]
            script += [("prepare", [transaction, *operations]), ("commit", [transaction])]
        # Each call writes two lines of output. The child keeps running until the signal arrives.
        output = await run_and_kill(bench, script, bench.random.randint(1, 4 * TRANSACTIONS - 1))
        for number, (transaction, one, two) in enumerate(work):
            if 2 * number not in output:
                break
            # The transaction was decided if and only if its commit had started.
            is_decided = 2 * number + 1 in output and output.get(2 * number) == "COMMIT"
            await bench.end("commit" if is_decided else "abort", transaction)
            values = ("one", "two") if is_decided else (None, None)
            why = f"the transaction was {'committed' if is_decided else 'aborted'} after the kill"
            await bench.expect_value(one, values[0], why, transaction, two)
            await bench.expect_value(two, values[1], why, transaction, one)
            await bench.expect_not_listed(transaction, why)


@DUTIES.add(
    "kill-after-step",
    "an acknowledged operation survives a kill, and is not applied twice",
    STEPS,
    needs_child=True,
)
async def step_stays(bench: DutyFixture) -> None:
    """An acknowledged step survives a kill, is applied once, and can be compensated afterwards."""
    key = bench.key()
    request, other = bench.step(key, "one"), bench.step(key, "two")
    output = await run_and_kill(bench, [("execute", vars(request))])
    answer: Any = output.get(0)
    message = f"expected execute to return SUCCESS, got {answer}"
    expect(answer is not None and answer["status"] == "SUCCESS", message, request.transaction_id)
    await bench.expect_value(
        key, "one", "the operation was executed before the kill", request.transaction_id
    )
    await executed(bench, other)
    again = await executed(bench, OperationRequest(**{**vars(request), "attempt": 2}))
    about = (request.transaction_id, other.transaction_id)
    await bench.expect_value(
        key, "two", "an operation that was repeated after the kill was applied twice", *about
    )
    message = (
        f"the operation returned {answer['result']!r} before the kill, but {again.result!r} "
        "after it"
    )
    expect(again.result == answer["result"], message, *about)
    await compensated(bench, request, again.result)
    await bench.expect_value(key, None, "the operation was compensated after the kill", *about)
