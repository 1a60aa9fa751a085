"""The changes of a key keep their order across processes, kills, deployments and outages."""

import asyncio
import json
import random
import socket
import sys
from contextlib import AsyncExitStack, closing

import pytest

import forked
from servers.journal_databases import journal_dsn
from servers.outbox_databases import NAMES, make_database
from servers.server_places import free_ports
from suite import budgeted, seed, sized
from unanimity import (
    CoordinationService,
    CoordinationType,
    Participant,
    Permanent,
    RaftConsensusService,
)
from waiting import PATIENCE, until

KINDS = ("eventual", "projection", "handler", *(f"outbox-{it}" for it in NAMES))
CASES = [
    pytest.param(kind, journal, marks=[] if is_short else [pytest.mark.long])
    for kind in KINDS
    for journal in ("file", "postgres", "cluster")
    for is_short in [journal == "file" and kind != "outbox-mariadb"]
    # A cluster has no bus, and an outbox's database does not depend on the journal.
    if journal == "file"
    or kind in ("eventual", "projection", "outbox-postgres")
    or (kind, journal) == ("handler", "postgres")
]


@pytest.fixture
async def journal(request, tmp_path):
    if request.param == "file":
        yield str(tmp_path / "journal.db")
    elif request.param == "postgres":
        postgres = request.getfixturevalue("postgres")
        yield journal_dsn(postgres)
    else:
        places = zip("abxyz", free_ports(5), strict=True)
        peers = [f"{name}=127.0.0.1:{port}" for name, port in places]
        async with AsyncExitStack() as stack:
            for name in "ab":
                node = RaftConsensusService(name, peers, 1_500, 60, data_dir=tmp_path / name)
                await stack.enter_async_context(node)
            yield peers


def insert(*rows):
    def values(changes):
        stores = json.dumps(sorted({it["store"] for it in changes}))
        return f"('{stores}', '{json.dumps(changes)}')"

    columns = "unanimity_outbox (participating_stores, operations)"
    return f"INSERT INTO {columns} VALUES {', '.join(map(values, rows))}"


def put(key, value, store="target"):
    return {"store": store, "type": "put", "key": key, "value": value}


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("kind", "journal"), CASES, indirect=["journal"])
async def test_three_processes_end_with_the_last_committed_values(request, tmp_path, kind, journal):
    chance, processes, committed = random.Random(seed()), {}, {}
    database = make_database(kind[7:], request, tmp_path) if "outbox" in kind else None
    outbox = database and [database.kind.__name__, database.place]
    if database:
        request.addfinalizer((connection := database.connect()).close)
    (tmp_path / "applied").touch()

    async def start(name):
        ours, theirs = socket.socketpair()
        with theirs:
            settings = json.dumps([kind, journal, name, outbox])
            program = [sys.executable, "-m", "programs.order_work", settings]
            child = forked.Popen(program, stdin=theirs, cwd=tmp_path)
        processes[name] = child, *await asyncio.open_connection(sock=ours)

    async def send(name, changes):
        _, reader, writer = processes[name]
        writer.write(json.dumps(changes).encode() + b"\n")
        assert await asyncio.wait_for(reader.readline(), PATIENCE)

    def commit_to_outbox(changes):
        with closing(connection.cursor()) as cursor:
            cursor.execute(insert(changes))
        connection.commit()

    async def stop(name, is_killed=True):
        child, _, writer = processes.pop(name)
        if is_killed:
            child.kill()
        writer.close()
        assert await asyncio.to_thread(child.wait, PATIENCE) == 0 or is_killed

    def applied():
        found = {key: [] for key in committed}
        for line in (tmp_path / "applied").read_text().splitlines():
            found[line[0]].append(int(line[2:]))
        return found

    count = sized(gate=36, long=200)
    # Five deaths in a row would park an event.
    stops = dict(zip(chance.sample(range(10, count), 4), [True, False] * 2, strict=True))
    try:
        for name in "xyz":
            await start(name)
        await asyncio.gather(*(send(name, []) for name in "xyz"))
        for value in budgeted(range(count), 60):
            name = chance.choice("xyz")
            if value in stops:
                await stop(name, stops[value])
                await start(name)
                await send(name, [])
            if chance.random() < 0.2:
                outage = tmp_path / f"outage-{name}"
                outage.unlink() if outage.exists() else outage.touch()
            changes = [put(key, value) for key in chance.sample("abcdef", chance.randint(1, 2))]
            if database:
                commit_to_outbox(changes)
            else:
                await send(name, changes)
            for change in changes:
                committed.setdefault(change["key"], []).append(value)
        for outage in tmp_path.glob("outage-*"):
            outage.unlink()
        await check_order(applied, committed, kind)
    finally:
        for name in list(processes):
            await stop(name)


async def check_order(applied, committed, kind, seconds=PATIENCE):
    """`committed` has the values of each key, and `applied()` returns those applied so far."""

    def is_complete():
        return all({*it} == {*committed[key]} for key, it in applied().items())

    def is_current():
        return all(it[-1] == committed[key][-1] for key, it in applied().items())

    await until(is_complete, "exactly the committed values", seconds)
    for key, values in applied().items():
        assert list(dict.fromkeys(values)) == committed[key], "wrong order"
        # After a kill, a stream is repeated from its saved position.
        assert values == sorted(values) or kind in ("projection", "handler"), "late repetition"
    await until(is_current, "the last committed values", seconds)


@pytest.mark.parametrize(
    ("kind", "planted", "finding"),
    [
        ("eventual", [1, 3], "exactly the committed values"),
        ("eventual", [1, 2, 3, 4], "exactly the committed values"),
        ("projection", [2, 1, 3], "wrong order"),
        ("eventual", [1, 2, 1, 2, 3], "late repetition"),
        ("projection", [1, 2, 3, 2], "the last committed values"),
    ],
)
async def test_the_checker_detects_a_planted_delivery(kind, planted, finding):
    async def check(values):
        # The history is complete, so a wait cannot change the result.
        await check_order(lambda: {"a": [0], "b": values}, {"a": [0], "b": [1, 2, 3]}, kind, 0)

    await check([1, 2, 2, 3] if kind == "eventual" else [1, 2, 1, 2, 3])
    with pytest.raises(AssertionError, match=finding):
        await check(planted)


def recording(applied, rejected=()):
    store = Participant("target")

    @store.operation("put")
    async def apply(request):
        if request.operation["value"] in rejected:
            raise Permanent("the target rejects it")
        applied.append(request.operation["value"])

    return store


@pytest.mark.parametrize("journal", ["file", "postgres"], indirect=True)
async def test_a_parked_change_holds_back_only_its_own_key(journal):
    applied, rejected = [], {1}
    kind = CoordinationType.EVENTUAL_CONSISTENCY

    async def commit(service, id, **values):
        async with service.transaction(
            id, coordination_type=kind, consistency_level="eventual"
        ) as tx:
            for key, value in values.items():
                tx.add("target", "put", key=key, value=value)

    async def causes():
        return {it.coordination_id: it.why for it in await second.stuck(after_seconds=0)}

    async with (
        CoordinationService({"target": recording(applied, rejected)}, journal=journal) as first,
        CoordinationService({"target": recording(applied)}, journal=journal) as second,
    ):
        await commit(first, "old", lamp=1, chair=2)
        await until(first.dead_letters)
        await commit(second, "new", lamp=3, chair=4)
        await until(lambda: 4 in applied)

        async def names_the_earlier():
            return "'old' must first" in (await causes())["new"]

        await until(names_the_earlier)
        assert applied == [2, 4] and "rejects it" in (await causes())["old"]
        rejected.clear()
        await first.redrive_all()
        await second.wait_for("new", PATIENCE)
        assert applied == [2, 4, 1, 3]


@pytest.mark.parametrize("name", NAMES)
async def test_an_outbox_row_waits_for_one_that_needs_another_service(request, tmp_path, name):
    database, applied = make_database(name, request, tmp_path), []

    def service(**more):
        stores = {"rows": database.store(), "target": recording(applied), **more}
        return CoordinationService(stores, journal=tmp_path / "journal.db")

    async with service():
        rows = [put("lamp", 1), put("lamp", 1, "other")], [put("lamp", 2)], [put("chair", 3)]
        database.run(*map(insert, rows))
        await until(lambda: 3 in applied)
        async with service(other=recording([])):
            await until(lambda: len(applied) == 3)
    assert applied == [3, 1, 2]


@pytest.mark.parametrize("name", NAMES)
async def test_many_blocked_outbox_rows_hold_up_no_other_key(request, tmp_path, name):
    database, applied = make_database(name, request, tmp_path), []
    rows = [[put("lamp", 0), put("lamp", 0, "other")]]
    rows += [[put("lamp", 1)]] * sized(gate=1_250, long=10_000)
    rows += [[put("lamp", 2), put("desk", 2)], [put("chair", 3)], [put("desk", 4)], [put("bed", 5)]]
    stores = {"rows": database.store(), "target": recording(applied)}
    async with CoordinationService(stores, journal=tmp_path / "journal.db"):
        database.run(insert(*rows))
        await until(lambda: {3, 5} <= {*applied})
    assert sorted(applied) == [3, 5]
