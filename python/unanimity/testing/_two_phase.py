"""The single-process duties of prepare, commit, abort and list.

The crash duties are in `_kills`. Each function tests one duty, with as few calls as possible.
Invariant: if the contract allows two responses, both are accepted.
"""

from __future__ import annotations

import asyncio

from .._base.ids import ID_CHARACTERS_MAX
from ._duties import TWO_PHASE, Broken, Duties, DutyFixture, Unsupported, expect

CONCURRENCY = 12
REPEAT_TIMEOUT_SECONDS = 2.0
_SEEN_COMMITS = 20
_READERS = 3
# Characters that are special in paths, SQL, URLs and format strings, plus non-ASCII ones.
_SPECIAL_CHARACTERS = " /../a\\b'\"%s;--?#:&=\u00e9\u4e2d\U0001f600"
DUTIES = Duties(*TWO_PHASE)


@DUTIES.add("commit", "committed changes can be read")
async def commit_shows(bench: DutyFixture) -> None:
    """Prepare, commit, read."""
    key = bench.key()
    transaction = await bench.commit(key, "one")
    await bench.expect_value(key, "one", "the transaction was committed", transaction)


@DUTIES.add("hidden", "prepared changes cannot be read before the commit")
async def prepared_is_hidden(bench: DutyFixture) -> None:
    """Prepared changes are not visible."""
    transaction, key = await bench.prepared()
    await bench.expect_value(
        key, None, "the transaction is prepared but not committed", transaction
    )


@DUTIES.add("whole", "the operations of a transaction are all committed or all aborted")
async def all_or_nothing(bench: DutyFixture) -> None:
    """Several operations in one transaction are committed or aborted together."""
    for end, values in (("commit", ("one", "two")), ("abort", (None, None))):
        transaction, keys = bench.transaction(), (bench.key(), bench.key())
        operations = [bench.put(keys[0], "one"), bench.put(keys[1], "two")]
        vote = await bench.store.prepare(transaction, *operations)
        message = f"expected a COMMIT vote for two valid operations, got {vote}"
        expect(vote == "COMMIT", message, transaction)
        await bench.end(end, transaction)
        for key, value in zip(keys, values, strict=True):
            await bench.expect_value(key, value, f"after {end}", transaction, *keys)


@DUTIES.add("abort", "an abort leaves no changes and no locks")
async def abort_leaves_nothing(bench: DutyFixture) -> None:
    """An abort leaves no changes and no locks."""
    transaction, key = await bench.prepared()
    await bench.end("abort", transaction)
    await bench.expect_value(key, None, "the transaction was aborted", transaction)
    await bench.expect_free_key(key, transaction)


@DUTIES.add(
    "list",
    "all prepared, undecided transactions are listed, and no others",
    (*TWO_PHASE, "list_prepared_transactions"),
)
async def lists_prepared(bench: DutyFixture) -> None:
    """A transaction is listed while it is prepared, and neither before nor after."""
    first, second = bench.transaction(), bench.transaction()
    await bench.expect_not_listed(first, "the transaction has not been prepared yet")
    await bench.prepare(first, bench.key(), "one")
    message = "list_prepared_transactions did not return a list"
    named = await bench.store.listed(first)
    expect(named is not None, message, first)
    if not named:
        await bench.end("abort", first)
        raise Unsupported(
            "the store does not list its prepared transactions, so the journal must be flushed "
            "to disk before each prepare"
        )
    expect(first in named, "list_prepared_transactions does not list a prepared transaction", first)
    await bench.end("commit", first)
    await bench.expect_not_listed(first, "the transaction was committed")
    await bench.prepare(second, bench.key(), "one")
    await bench.end("abort", second)
    await bench.expect_not_listed(second, "the transaction was aborted")


@DUTIES.add("commit-again", "a repeated commit is acknowledged and has no further effect")
async def commit_again(bench: DutyFixture) -> None:
    """A repeated commit does not overwrite a later change."""
    key = bench.key()
    first = await bench.commit(key, "one")
    await bench.end("commit", first)
    second = await bench.commit(key, "two")
    await bench.end("commit", first)
    await bench.expect_value(key, "two", "a repeated commit was applied twice", first, second)


@DUTIES.add("abort-again", "a repeated abort is acknowledged and has no further effect")
async def abort_again(bench: DutyFixture) -> None:
    """Abort twice."""
    transaction, key = await bench.prepared()
    await bench.end("abort", transaction)
    await bench.end("abort", transaction)
    await bench.expect_value(key, None, "the transaction was aborted", transaction)


@DUTIES.add("abort-unknown", "an abort of an unknown transaction is acknowledged")
async def abort_of_unknown(bench: DutyFixture) -> None:
    """An abort of an unknown transaction succeeds."""
    await bench.end("abort", bench.transaction())


@DUTIES.add(
    "commit-unknown", "a commit of an unknown transaction returns without raising an exception"
)
async def commit_before_prepare(bench: DutyFixture) -> None:
    """A commit of an unknown transaction returns SUCCESS or FAILED."""
    transaction = bench.transaction()
    status = await bench.store.commit(transaction)
    message = "a commit of an unknown transaction must return SUCCESS or FAILED"
    expect(status in ("SUCCESS", "FAILED"), message, transaction)
    await bench.expect_not_listed(transaction, "the transaction was never prepared")


@DUTIES.add(
    "prepare-twice", "a repeated prepare changes nothing, and the transaction is applied once"
)
async def prepare_twice(bench: DutyFixture) -> None:
    """A repeated prepare votes COMMIT or raises, and a single commit finishes the transaction.

    An ABORT vote would mean that nothing is prepared.
    """
    transaction, key = await bench.prepared()
    # A store may wait for the lock that the first call holds, so use a short timeout.
    seconds = min(bench.seconds, REPEAT_TIMEOUT_SECONDS)
    vote = await bench.store.prepare(transaction, bench.put(key, "one"), seconds=seconds)
    message = f"a repeated prepare must vote COMMIT or raise, got {vote}"
    expect(vote in ("COMMIT", "UNKNOWN"), message, transaction)
    await bench.end("commit", transaction)
    await bench.expect_value(
        key, "one", "the transaction was prepared twice and committed", transaction
    )
    await bench.expect_not_listed(transaction, "the transaction has finished")


@DUTIES.add("commit-after-abort", "aborted changes never appear")
async def commit_after_abort(bench: DutyFixture) -> None:
    """A commit after an abort has no effect, whatever it returns."""
    transaction, key = await bench.prepared()
    await bench.end("abort", transaction)
    await bench.store.commit(transaction)
    await bench.expect_value(
        key, None, "the transaction was aborted before the commit arrived", transaction
    )


@DUTIES.add("abort-after-commit", "committed changes are never undone by a later abort")
async def abort_after_commit(bench: DutyFixture) -> None:
    """An abort after a commit has no effect, whatever it returns."""
    key = bench.key()
    transaction = await bench.commit(key, "one")
    await bench.store.abort(transaction)
    await bench.expect_value(
        key, "one", "the transaction was committed before the abort arrived", transaction
    )


@DUTIES.add("prepare-after-abort", "a prepare that arrives after its abort changes nothing")
async def prepare_after_abort(bench: DutyFixture) -> None:
    """A prepare after an abort either votes ABORT or can be aborted again."""
    transaction, key = bench.transaction(), bench.key()
    await bench.end("abort", transaction)
    vote = await bench.store.prepare(transaction, bench.put(key, "one"))
    await bench.expect_value(
        key, None, "the transaction was aborted before it was prepared", transaction
    )
    bench.note = f"the store votes {vote}"
    if vote == "COMMIT":
        bench.note = "the store votes COMMIT, and a second abort undoes the prepare"
        await bench.end("abort", transaction)
        await bench.expect_value(key, None, "the transaction was aborted", transaction)
    await bench.expect_not_listed(
        transaction, "the transaction was aborted either before its prepare or after its vote"
    )


@DUTIES.add("abort-while-preparing", "an abort that arrives before its prepare wins")
async def abort_while_preparing(bench: DutyFixture) -> None:
    """An abort during prepare leaves nothing, if another abort follows a COMMIT vote."""
    transaction, key = bench.transaction(), bench.key()
    prepare = bench.store.prepare(transaction, bench.put(key, "one"))
    vote, status = await asyncio.gather(prepare, bench.store.abort(transaction))
    expect(status == "SUCCESS", f"expected abort to return SUCCESS, got {status}", transaction)
    if vote == "COMMIT":
        await bench.end("abort", transaction)
    await bench.expect_value(
        key, None, "the transaction was aborted during its prepare", transaction
    )
    await bench.expect_not_listed(transaction, "the transaction was aborted")
    await bench.expect_free_key(key, transaction)


@DUTIES.add("bad-operation", "an invalid operation causes an ABORT vote, and nothing is kept")
async def bad_operations(bench: DutyFixture) -> None:
    """One invalid operation causes an ABORT vote, and nothing is prepared."""
    transaction, key = bench.transaction(), bench.key()
    operations = [bench.put(key, "one"), bench.bad(bench.key())]
    vote = await bench.store.prepare(transaction, *operations)
    message = f"expected an ABORT vote for an invalid operation, got {vote}"
    expect(vote == "ABORT", message, transaction)
    await bench.expect_value(key, None, "the store voted ABORT", transaction)
    await bench.expect_not_listed(
        transaction, "the store voted ABORT, so it must not keep the transaction"
    )
    after = await bench.commit(key, "two")
    await bench.expect_value(
        key, "two", "the key must be writable after an ABORT vote", transaction, after
    )


@DUTIES.add("fences", "a write with the fencing token of a lost lock is rejected")
async def stale_fencing_token(bench: DutyFixture) -> None:
    """A store that checks fencing tokens rejects a stale one."""
    resource, key = f"{bench.store.name}/{bench.key()}", bench.key()
    transactions = [bench.transaction(), bench.transaction()]
    votes = []
    for transaction, token in zip(transactions, (7, 6), strict=True):
        put = bench.put(key, "one")
        votes.append(await bench.store.prepare(transaction, put, tokens={resource: token}))
        await bench.end("abort", transaction)
    message = f"expected a COMMIT vote for one valid operation under a lock, got {votes[0]}"
    expect(votes[0] == "COMMIT", message, *transactions)
    if votes[1] == "COMMIT":
        raise Unsupported("the store does not check fencing tokens")


@DUTIES.add("any-id", "a transaction id can be any string of up to 128 characters")
async def any_id(bench: DutyFixture) -> None:
    """An id can contain up to 128 arbitrary characters."""
    for end in ("commit", "abort"):
        # Subtract one, because the counter in the next id may have an extra digit.
        length = ID_CHARACTERS_MAX - 1 - len(bench.transaction())
        transaction, key = bench.transaction(_SPECIAL_CHARACTERS.ljust(length, "x")), bench.key()
        await bench.prepare(transaction, key, "one")
        await bench.end(end, transaction)
        await bench.end(end, transaction)
        value = "one" if end == "commit" else None
        await bench.expect_value(key, value, f"after {end}", transaction)
        await bench.expect_not_listed(transaction, "the transaction has finished")


@DUTIES.add("many-at-once", "concurrent transactions do not affect each other")
async def concurrent_transactions(bench: DutyFixture) -> None:
    """Concurrent transactions on different keys do not affect each other."""
    work = [(bench.transaction(), bench.key()) for _ in range(CONCURRENCY)]
    doomed = set(bench.random.sample(range(CONCURRENCY), CONCURRENCY // 3))

    async def one(number: int) -> bool:
        transaction, key = work[number]
        vote = await bench.store.prepare(transaction, bench.put(key, f"v{number}"))
        is_committed = vote == "COMMIT" and number not in doomed
        await bench.end("commit" if is_committed else "abort", transaction)
        return is_committed

    ends = await asyncio.gather(*map(one, range(CONCURRENCY)))
    for number, (transaction, key) in enumerate(work):
        value = f"v{number}" if ends[number] else None
        why = f"the transaction was {'committed' if value else 'aborted'} concurrently with others"
        await bench.expect_value(key, value, why, transaction)
        await bench.expect_not_listed(transaction, "the transaction has finished")
    expect(any(ends), "none of the concurrent transactions on separate keys was committed")


@DUTIES.add(
    "same-key-at-once",
    "concurrent transactions on one key are each applied or rejected, and none is lost",
)
async def concurrent_same_key(bench: DutyFixture) -> None:
    """After concurrent transactions on one key, the value comes from a committed one."""
    key = bench.key()
    work = [bench.transaction() for _ in range(CONCURRENCY)]

    async def one(number: int) -> str | None:
        vote = await bench.store.prepare(work[number], bench.put(key, f"v{number}"))
        await bench.end("commit" if vote == "COMMIT" else "abort", work[number])
        return f"v{number}" if vote == "COMMIT" else None

    ends = await asyncio.gather(*map(one, range(CONCURRENCY)))
    commit = [value for value in ends if value is not None]
    expect(bool(commit), "none of the concurrent transactions on one key was committed", *work)
    found = await bench.read(key)
    message = f"expected {key} to be one of the committed values {commit}, got {found!r}"
    expect(found in commit, message, key, *work)


@DUTIES.add("commit-at-once", "concurrent calls for the same commit are applied once")
async def concurrent_commits(bench: DutyFixture) -> None:
    """Concurrent calls for the same commit are applied once, and at least one is acknowledged.

    The other calls may raise, but must not return FAILED.
    """
    transaction, key = await bench.prepared()
    answers = await asyncio.gather(*(bench.store.commit(transaction) for _ in range(4)))
    message = f"four concurrent calls for the same commit returned {answers}"
    is_right = "SUCCESS" in answers and set(answers) <= {"SUCCESS", "UNKNOWN"}
    expect(is_right, message, transaction)
    await bench.end("commit", transaction)
    await bench.expect_value(
        key, "one", "the transaction was committed by four concurrent calls", transaction
    )
    after = await bench.commit(key, "two")
    await bench.expect_value(
        key, "two", "a late duplicate commit overwrote a newer value", transaction, after
    )


@DUTIES.add("seen", "a change is visible once its commit returns, and not before the commit starts")
async def visible_once_commit_returns(bench: DutyFixture) -> None:
    """Concurrent readers never see a change before its commit, and always once the commit returns.

    `CoordinationService.read` depends on this.
    """
    key = bench.key()
    # The last commit that was started, and the last one that returned.
    asked = answered = 0
    transactions = ["", ""]

    async def look() -> None:
        while answered < _SEEN_COMMITS:
            before = answered
            found = await bench.store.look(bench.words.read, key)
            allowed = [f"v{number}" if number else None for number in range(before, asked + 1)]
            if found not in allowed:
                bench.store.record_read(key, found)
                message = (
                    f"read {found!r} for {key}, but expected one of {allowed}: the commit of "
                    f"{allowed[0]!r} had returned, and no commit after {allowed[-1]!r} had "
                    "started"
                )
                raise Broken(message, key, *transactions[-2:])
            # Yield explicitly, because a sync read function never yields to other tasks.
            await asyncio.sleep(0)

    async def write() -> None:
        nonlocal asked, answered
        for number in range(1, _SEEN_COMMITS + 1):
            transactions.append(bench.transaction())
            await bench.prepare(transactions[-1], key, f"v{number}")
            await asyncio.sleep(0)
            asked = number
            await bench.end("commit", transactions[-1])
            answered = number

    working = [asyncio.ensure_future(work()) for work in (write, *[look] * _READERS)]
    try:
        await asyncio.gather(*working)
    finally:
        for work in working:
            work.cancel()
        await asyncio.gather(*working, return_exceptions=True)
