"""What each coordination type costs on the wire, as counts."""

import itertools
import time
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

import psycopg
import pytest

from faulty.commit_counts import counting_server, on_server
from operating.metric_readings import Reading
from servers.journal_databases import journal_dsn
from servers.pgbouncer_server import PgBouncer
from servers.server_places import free_ports
from unanimity import CoordinationService, PrometheusMetrics, RaftConsensusService
from user_code.five_types import Store, World
from user_code.own_consensus import Agreement
from waiting import until

SERIES = 10
numbers = itertools.count()


@pytest.fixture(scope="module")
def server():
    with counting_server() as it:
        yield it


def waits_of(world):
    """Count how often requests have waited for the journal, the locks and the cluster."""
    counts = Counter()
    for (name, _), value in Reading(world.settings[0]["metrics_collector"].render()).values.items():
        counts.update({word: value for word, metric in WAITS.items() if name == f"{metric}_count"})
    return counts


WAITS = {
    "journal": "coordination_record_wait_seconds",
    "locks": "coordination_lock_wait_seconds",
    "cluster": "coordination_consensus_duration_seconds",
}


async def cost_of(world, server, stores):
    """The mean counts of the cheapest of several series, which has the least periodic work."""
    series = []
    fields = {"compensation": True} if world.kind == "choreography" else {}
    for _ in range(4):
        before = waits_of(world) + on_server(server)
        for _ in range(SERIES):
            assert (await world.send(f"r{next(numbers)}", stores=stores, **fields)).success
        series.append(waits_of(world) + on_server(server) - before)
    return Counter({key: min(it[key] for it in series) / SERIES for key in series[0]})


@asynccontextmanager
async def nodes(folder, names="xyz"):
    ports = free_ports(len(names))
    peers = [f"{name}=127.0.0.1:{port}" for name, port in zip(names, ports, strict=True)]
    async with AsyncExitStack() as stack:
        made = [RaftConsensusService(it, peers, 1_500, 60, data_dir=folder / it) for it in names]
        yield [await stack.enter_async_context(it) for it in made]


@pytest.mark.parametrize(
    ("kind", "stores", "expected"),
    [
        ("saga", "abz", {"locks": 1, "journal": 4, "cluster": 1}),
        ("choreography", "abz", {"locks": 3, "journal": 8, "bus_publish": 4}),
        ("eventual", "ab", {"locks": 1, "journal": 2}),
    ],
)
async def test_a_request_waits_for_few_round_trips(server, tmp_path, kind, stores, expected):
    """That makes 6, 3, and 19 for the choreography, each of whose messages is also claimed."""
    async with nodes(tmp_path, "x") as [node]:
        settings = [
            {
                "journal": journal_dsn(server),
                "consensus_service": node,
                "metrics_collector": PrometheusMetrics(),
            }
        ]
        async with World(kind, settings) as world, AsyncExitStack() as stack:
            if kind == "choreography":
                # The steps are not local to a service without their stores.
                world.stores = ""
                stores_of_other = {it: Store(it, world) for it in stores}
                other = CoordinationService(stores_of_other, **settings[0])
                await stack.enter_async_context(other)
            await world.start()
            cost = await cost_of(world, server, stores)
    waited = {key: round(cost[key]) for key in (*WAITS, "bus_publish")}
    assert +Counter(waited) == expected, cost


async def test_local_steps_publish_only_their_events(server):
    settings = [{"journal": (dsn := journal_dsn(server)), "metrics_collector": PrometheusMetrics()}]
    async with World("choreography", settings) as world:
        await world.start()
        cost = await cost_of(world, server, "abz")
    assert (round(cost["locks"]), round(cost["journal"])) == (3, 8), cost
    # The events share a write unless a step is slow.
    assert 1 <= cost["bus_publish"] <= 3, cost
    with psycopg.connect(dsn) as connection:
        query = "SELECT stream, array_agg(kind ORDER BY position) FROM bus_events GROUP BY 1"
        published = dict(connection.execute(query).fetchall())
    assert published == {it: [f"{it}:{step}.completed" for step in range(3)] for it in world.sent}


async def test_a_custom_consensus_service_decides_each_step(tmp_path):
    settings = [{"journal": tmp_path / "journal.db", "consensus_service": (custom := Agreement())}]
    async with World("choreography", settings) as world:
        await world.start()
        await world.send("r0", stores="abz")
    assert [(id[:4], decision) for id, decision, _ in custom.proposed] == [
        (f"r0~{step}", "COMMIT") for step in range(3)
    ]


@pytest.mark.long
async def test_a_choreographed_saga_costs_little_more_with_twelve_services(server):
    settings = [{"journal": journal_dsn(server), "metrics_collector": PrometheusMetrics()}] * 12
    async with World("choreography", settings) as world:
        # Otherwise the machine's speed decides whether an end record shares the next commit.
        await world.start(batch_timeout_ms=60_000)
        # A service opens the bus for its first saga.
        for number, service in enumerate(world.services):
            await service.coordinate_transaction(world.request(f"w{number}", world.kind, "a", "k"))
        # The steps are not local to a service without their stores.
        config = {"performance": {"batch_timeout_ms": 60_000}}
        front = CoordinationService({}, config=config, **settings[0])
        world.service = await world.enter_async_context(front)
        cost = await cost_of(world, server, "abz")
    # The journal has 11, the locks 6, the messages 4, and their claims and acknowledgements 6.
    assert round(cost["commits"]) <= 27, cost
    # If each message woke every service, there would be more than 48.
    assert cost["bus_turn"] <= 30, cost


@pytest.mark.long
async def test_an_idle_service_with_a_projection_and_a_bus_sends_few_statements(server):
    async with World("choreography", [{"journal": journal_dsn(server)}], stores="a") as world:
        await world.start()
        await world.send("r0", stores="a")

        async def after_seconds(seconds):
            """The bus's heartbeat, twice a second, is the clock."""
            end = on_server(server)["UPDATE bus_sessions"] + 2 * seconds
            await until(lambda: on_server(server)["UPDATE bus_sessions"] >= end)
            return on_server(server)

        before = await after_seconds(1)
        idle = await after_seconds(10) - before
    assert round(2 * idle["statements"] / idle["UPDATE bus_sessions"]) <= 18, idle


@pytest.fixture
async def two_services(request, tmp_path):
    if request.param == "file":
        yield [{"journal": tmp_path / "journal.db"}] * 2
    elif request.param == "cluster":
        async with nodes(tmp_path) as found:
            yield [{"consensus_service": node} for node in found[:2]]
    else:
        postgres = request.getfixturevalue("postgres")
        address = journal_dsn(postgres)
        async with AsyncExitStack() as stack:
            if request.param == "pgbouncer":
                pooler = stack.enter_context(PgBouncer(postgres.port, 10))
                address = pooler.dsn(address.rpartition("/")[2])
            yield [{"journal": address}] * 2


@pytest.mark.parametrize(
    "two_services", ["file", "postgres", "cluster", "pgbouncer"], indirect=True
)
async def test_an_event_waits_for_no_timer_unless_a_pooler_drops_notifications(
    request, two_services
):
    # Consecutive requests that wait for polls take a whole interval each. That is 0.1 s, but 1 s if
    # the service expects notifications.
    limit = 0.5 if "pgbouncer" in request.node.callspec.id else 0.08
    async with World("events", two_services, stores="a") as world:
        await world.start()
        # The first service has had a head start, so it normally runs the projection.
        await world.send("first", stores="a")
        world.service = world.services[1]

        async def are_prompt():
            for _ in range(5):
                began = time.monotonic()
                assert (await world.send(f"r{next(numbers)}", stores="a")).success
                if time.monotonic() - began > limit:
                    return False
            return True

        await until(are_prompt, "five prompt requests in a row", 30)
        await world.check()
