"""A choreographed saga is one coordination to its operator, who can always finish it."""

import asyncio
import json

import pytest

from operating.cli_process import run
from operating.console_client import console
from servers.journal_databases import journal_dsn
from servers.server_places import free_port
from unanimity import (
    CoordinationService,
    InvalidRequest,
    JournalEventBus,
    NatsEventBus,
    Permanent,
    RaftConsensusService,
)
from user_code.five_types import Store, World, no_trouble
from waiting import PATIENCE, until


@pytest.fixture(params=["file", "postgres"])
def journal(request, tmp_path):
    if request.param == "file":
        return str(tmp_path / "journal.db")
    return journal_dsn(request.getfixturevalue("postgres"))


@pytest.fixture
async def world(journal):
    async with World("choreography", [{"journal": journal}]) as world:
        await world.start()
        yield world


async def park(world):
    """Fail the third step of "r0", and park the compensation of the second."""
    world.fail(Permanent, ("z", "do"), ("b", "undo"))
    world.send("r0", stores="abz", want="aborted", level="eventual")
    await world.parked(1)
    return (await world.service.dead_letters())[0]


async def end_of(world, id="r0"):
    return (await world.service.wait_for(id, timeout=PATIENCE)).final_state.value


async def cli(journal, *words):
    return await asyncio.to_thread(run, *words, "--journal", journal)


@pytest.mark.parametrize("word", ["commit", "abort"])
@pytest.mark.parametrize("way", ["step", "saga", "command", "no service"])
async def test_the_earlier_steps_are_compensated_after_resolve(world, journal, word, way):
    letter = await park(world)
    if way in ("step", "saga"):
        id = "r0" if way == "saga" else letter.coordination_id
        assert (await world.service.resolve(id, word, "by hand")).coordination_id == id
    else:
        if way == "no service":
            await world.service.close()
        ran = await cli(journal, "resolve", "r0", word, "--reason", "by hand")
        assert ran.returncode == 0, ran.stderr
        if way == "no service":
            await world.start()
    assert await end_of(world) == "aborted"
    assert len(await world.service.history(state="failed")) == 0
    world.added["b"].remove("r0")
    await world.check()


@pytest.mark.parametrize("way", ["redrive", "redrive_all", "command"])
async def test_the_id_of_the_saga_leads_to_its_parked_step(world, journal, way):
    letter = await park(world)
    assert letter.saga_id == "r0"
    [stuck] = await world.service.stuck(after_seconds=0)
    assert (stuck.kind, stuck.coordination_id, stuck.store) == ("parked", "r0", "b")
    assert "planted" in (await cli(journal, "show", "r0")).stdout
    steps = (await world.service.describe("r0")).steps
    assert [it.state for it in steps] == ["completed", "parked", "failed"]
    world.trouble = no_trouble
    if way == "redrive":
        assert await world.service.redrive(letter.operation_id, "r0")
    elif way == "redrive_all":
        assert await world.service.redrive_all(coordination_id="r0") == 1
    else:
        ran = await cli(journal, "redrive", letter.operation_id, "--coordination", "r0", "--json")
        assert json.loads(ran.stdout)["redriven"]
    await world.check()


async def send_misspelled(world, stores):
    world.send("r0", stores=stores, want="aborted", level="eventual", compensation=True)

    async def has_arrived():
        record = await world.service.describe("r0")
        done = [it for it in record.steps if it.state == "completed"] if record else None
        is_alone = await world.service.list_active_coordinations() == ["r0"]
        return done is not None and len(done) == stores.index("x") and is_alone

    await until(has_arrived)


@pytest.mark.parametrize("stores", ["x", "abx", "axb"])
async def test_a_saga_with_a_misspelled_store_can_be_aborted(world, stores):
    await send_misspelled(world, stores)
    with pytest.raises(InvalidRequest, match="store 'x' has not started"):
        await world.service.resolve("r0", "commit", "no")
    await world.service.resolve("r0", "abort", "misspelled")
    assert await end_of(world) == "aborted"
    assert "misspelled" in (await world.service.describe("r0")).error_message
    await world.check()


async def test_a_skipped_step_stays_skipped_after_a_restart_and_once_its_store_exists(
    world, journal
):
    await send_misspelled(world, "ax")
    world.fail(Permanent, ("a", "undo"))
    await world.service.resolve("r0", "abort", "misspelled")
    await world.parked(1)
    await world.restart()
    await world.repair()
    assert await end_of(world) == "aborted"
    async with CoordinationService({"x": Store("x", world)}, journal=journal) as late:
        # This slip follows the old one on the bus.
        assert (
            await late.coordinate_transaction(world.request("r1", world.kind, "x", "k"))
        ).success
    assert (world.added["a"], world.added["x"]) == ([], ["r1"])


async def test_a_step_that_may_be_in_another_journal_is_not_skipped(tmp_path):
    async with JournalEventBus(tmp_path / "bus.db") as bus:
        settings = [{"journal": tmp_path / "journal.db", "event_bus": bus}]
        async with World("choreography", settings) as world:
            await world.start()
            await send_misspelled(world, "ax")
            with pytest.raises(InvalidRequest, match="other journals may share"):
                await world.service.resolve("r0", "abort", "misspelled")
            assert world.added["a"] == ["r0"]


@pytest.mark.parametrize("is_parked", [False, True])
async def test_an_id_that_the_journal_has_lost_starts_a_new_saga(tmp_path, is_parked):
    settings = [{"journal": tmp_path / "journal.db"}]
    async with World("choreography", settings) as world:
        await world.start()
        await (park(world) if is_parked else world.send("r0", stores="abz"))
    for ending in ("", "-wal", "-shm"):
        (tmp_path / f"journal.db{ending}").unlink(missing_ok=True)
    async with World("choreography", settings) as world:
        await world.start()
        world.send("r0", stores="abz")
        await world.check()
        assert sorted(world.calls.elements()) == [(it, "do", "r0") for it in "abz"]


async def test_a_saga_is_counted_once_and_shows_its_steps(world, journal):
    await world.send("done", stores="abz", note="\0 \\u0000")
    await park(world)
    overview = await world.service.overview()
    assert (overview.states, overview.active) == ({"committed": 1, "preparing": 1}, ["r0"])
    assert [it.coordination_id for it in overview.latest] == ["r0", "done"]
    assert [(it.coordination_type.value, it.count) for it in await world.service.latency()] == [
        ("saga_choreography", 1)
    ]
    sagas = [it.saga_id for it in await world.service.history()]
    assert sagas == ["r0"] * 4 + [None] + ["done"] * 3 + [None]
    timeline = (await world.service.describe("done")).timeline()
    assert [(it.store, it.what.split()[-1]) for it in timeline][1:-1] == [
        (store, what) for store in "abz" for what in ("started", "completed")
    ]

    def pages():
        with console(journal) as ask:
            return [ask(path).body for path in ("/coordinations", "/")]

    for page in await asyncio.to_thread(pages):
        assert "done" in page and "done~" not in page
    await world.repair()
    await world.check()
    await world.restart()
    await world.check()


async def test_a_cluster_counts_a_saga_once_also_in_its_archive(tmp_path):
    peers = [f"x=127.0.0.1:{free_port()}"]
    async with (
        RaftConsensusService(
            "x", peers, 1_500, 60, data_dir=tmp_path, log_compaction_threshold=20
        ) as node,
        World("choreography", [{"consensus_service": node}]) as world,
    ):
        await world.start()
        for number in range(30):
            await world.send(f"r{number}")
            assert (await world.service.overview()).states == {"committed": number + 1}
        await world.check()


async def test_another_journal_counts_the_steps_that_it_has_run(tmp_path):
    async with JournalEventBus(tmp_path / "bus.db") as bus:
        settings = [{"journal": tmp_path / "shop.db", "event_bus": bus}]
        async with World("choreography", settings, stores="a") as world:
            await world.start()
            stores, journal = {"b": Store("b", world)}, tmp_path / "other.db"
            async with CoordinationService(stores, event_bus=bus, journal=journal) as other:
                await world.send("r0", stores="abb", compensation=True)
                assert (await other.latency()).coordinations == 2
                assert (await other.overview()).states == {"committed": 2}
                assert (await world.service.overview()).states == {"committed": 1}


@pytest.mark.parametrize("restarts", [False, True])
async def test_waiting_steps_do_not_hold_up_their_partition(nats, tmp_path, restarts):
    async with NatsEventBus(nats.url, stream=f"SLIPS{restarts}", partitions=1) as bus:
        settings = [{"journal": tmp_path / "journal.db", "event_bus": bus}]
        async with World("choreography", settings) as world:
            await world.start()
            await park(world)
            gate = world.hang("slow")
            world.send("slow", stores="b")
            await world.reached(2)
            await world.goes_on("b")
            gate.set()
            if restarts:
                await world.restart()
            await world.repair()
            await world.check()

        async def is_empty():
            return not await bus.parked()

        async with World("choreography", settings) as world:
            await world.start()
            await until(is_empty, "the slips that were set aside")
