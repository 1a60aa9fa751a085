"""`erase` finds a person in streams, later generations, schedules and queues."""

from __future__ import annotations

import array
import random
import sqlite3
import subprocess
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from clusters.cluster_service import ClusterService
from faulty.tombstones import expire_tombstone
from servers.server_places import free_ports
from suite import seed
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    FileStore,
    SqliteStore,
    durable,
)
from unanimity._coordination.internals import Internals
from unanimity._engine import Coordinator, schedule_id
from unanimity._governance.erasure.person import Person
from unanimity._workflows.worker.service_workflows import SETTINGS
from unanimity.testing import skip_time
from waiting import PATIENCE, until
from workflow_features import DAY, chat, ingest, tidy, until_receiving
from workflow_journals import until_suspended

PERSON = "annabelle"
OTHER_JOURNALS = [pytest.param(it, marks=pytest.mark.long) for it in ("postgres", "cluster")]


@dataclass
class Greeting:
    to: str


@durable.workflow
async def mention(where: str, user: str = "") -> None:
    if where in ("published", "carried"):
        await durable.publish("greetings", Greeting(PERSON))
    if where in ("carried", "arguments"):
        await durable.continue_as_new(mention, "nowhere", PERSON if where == "arguments" else "")
    await durable.receive("go")


@durable.workflow
async def supervise(child_id: str | None) -> None:
    await (mention.options(id=child_id) if child_id else mention)("published")
    await durable.receive("go")


async def write_letter(tx, text: str) -> None:
    tx.on("files").put("letter", text)


@durable.workflow
async def send_letter(text: str) -> None:
    async with durable.transaction() as tx:
        await write_letter(tx, text)


@durable.workflow
async def serve(way: str, served: int = 0, last: str = "") -> None:
    """Only a message of the first generation says whose the text is."""
    if served:
        return
    _, text = await durable.receive("order")
    if way == "transaction":
        async with durable.transaction() as tx:
            await write_letter(tx, text)
    elif "child" in way:
        await (send_letter.options(id="chosen") if way == "named child" else send_letter)(text)
    elif way == "draft":
        draft = durable.Draft("A letter")
        await draft.add(write_letter, text)
        await draft.apply()
    elif way == "stream":
        await durable.publish("letters", text)
    await durable.continue_as_new(serve, way, 1, text * (way == "arguments"))


WORKFLOWS = (mention, supervise, chat, ingest, tidy, serve, send_letter)


@pytest.fixture(params=["file", *OTHER_JOURNALS])
def new_service(request, tmp_path: Path):
    with closing(sqlite3.connect(tmp_path / "rows.db")) as rows:
        rows.execute("CREATE TABLE facts (id TEXT PRIMARY KEY, subject TEXT) WITHOUT ROWID")
    journal, [port] = str(tmp_path / "journal.db"), free_ports(1)
    if request.param == "postgres":
        postgres = request.getfixturevalue("postgres")
        journal = postgres.dsn(postgres.create_database())

    def new_service(workflows=WORKFLOWS) -> CoordinationService:
        stores = {"rows": SqliteStore(tmp_path / "rows.db"), "files": FileStore(tmp_path / "f")}
        if request.param == "cluster":
            return ClusterService(stores, tmp_path, port, workflows=workflows)
        return CoordinationService(stores, journal=journal, workflows=workflows)

    return new_service


async def left_by_erase(service: CoordinationService, subject: str = PERSON) -> list[str]:
    receipt = await service.erase(subject, {"rows": "facts.id"}, patience=PATIENCE)
    assert PERSON not in receipt.to_json()
    return receipt.left


def files_with_person(folder: Path, text: str = PERSON) -> str:
    # Closing a journal's file in this process would release SQLite's locks on it.
    command = ["grep", "-rlsD", "skip", "--exclude-dir=node", text, str(folder)]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


async def assert_erased(service: CoordinationService, folder: Path) -> None:
    assert await left_by_erase(service) == []
    assert [it.id for it in await Person(service, PERSON, [], (), ()).find()] == []
    assert PERSON not in (await service.history()).to_json()
    await until(lambda: not files_with_person(folder), "no file has a copy")


async def complete(service: CoordinationService, id: str) -> None:
    await service.send(id, "go", "")

    async def is_recorded() -> bool:
        return any(it.coordination_id == id and it.completed_at for it in await service.history())

    await until(is_recorded, f"the end of {id}")


@pytest.mark.parametrize("where", ["published", "carried", "arguments"])
async def test_a_run_is_reported_while_open_and_then_removed(new_service, tmp_path, where) -> None:
    async with new_service() as service:
        await service.start_workflow(mention, where, id="run")
        await until_receiving(service, "run", generation=int(where != "published"))
        [left] = await left_by_erase(service)
        assert "1 coordination still open" in left and "cancel it" in left
        await complete(service, "run")
        await assert_erased(service, tmp_path)


async def test_an_earlier_generation_leaves_no_copy(new_service, tmp_path) -> None:
    async with new_service() as service:
        run = await service.start_workflow(chat.options(labels={"subject": "bob"}), id="run")
        for generation, text in enumerate((PERSON, "tea"), 1):
            await run.send("says", text)
            await until_receiving(service, "run", generation)
        await assert_erased(service, tmp_path)


async def serve_person(service: CoordinationService, way: str, labels: dict[str, str]) -> None:
    run = await service.start_workflow(serve.options(labels=labels), way, id="run")
    await run.send("order", [PERSON, "a secret"])
    await run.result(PATIENCE)

    async def is_quiet() -> bool:
        return all(it.completed_at for it in await service.history())

    await until(is_quiet)


@pytest.mark.parametrize(
    ("way", "labels"),
    [
        *(
            (it, {})
            for it in ("transaction", "child", "named child", "draft", "stream", "arguments")
        ),
        *((it, {"subject": PERSON}) for it in ("child", "draft")),
    ],
)
async def test_data_from_a_deleted_history_is_listed_until_it_is_gone(
    new_service, tmp_path, way, labels
) -> None:
    async with new_service() as service:
        await serve_person(service, way, labels)
        keys, confirmed = {"rows": "facts.id"}, set()
        for _ in range(5):
            receipt = await service.erase(PERSON, keys, patience=PATIENCE, confirmed=confirmed)
            if "store/files/letter" in receipt.locations:
                async with service.transaction() as tx:
                    tx.on("files").delete("letter")
            confirmed |= {it for it in receipt.locations if not it.startswith("store/")}
            if receipt.is_complete:
                break
        assert receipt.is_complete, receipt.left
        assert files_with_person(tmp_path, "a secret") == ""
        assert await Person(service, "a secret", [], (), ()).find() == []


@pytest.mark.parametrize("labels", [{"subject": "bob"}, {"subject": " "}, {"email": "a secret"}])
async def test_a_continued_run_is_listed_unless_it_has_a_subject(new_service, labels) -> None:
    async with new_service() as service:
        await serve_person(service, "nothing", labels)
        receipt = await service.erase(PERSON, {"rows": "facts.id"}, patience=PATIENCE)
        assert receipt.locations == ([] if "bob" in labels.values() else ["journal/run"])


@durable.workflow
async def propose(is_first: bool = True) -> None:
    if is_first:
        await durable.Draft("A letter").add(write_letter, await durable.receive("text"))
        await durable.continue_as_new(propose, False)
    await durable.receive("go")


async def test_a_draft_of_an_earlier_generation_is_listed_after_gc(new_service) -> None:
    async with new_service([propose]) as service:
        run = await service.start_workflow(propose.options(labels={"subject": PERSON}), id="run")
        await run.send("text", "a secret")
        await until_receiving(service, "run", 1)
        await Internals(service).remove_finished(0)
        receipt = await service.erase(PERSON, {"rows": "facts.id"}, patience=0)
        assert [it for it in receipt.locations if it.startswith("drafts/")]


@durable.workflow
async def draft_below(depth: int, text: str) -> None:
    if depth:
        await draft_below(depth - 1, text)
    else:
        await durable.Draft("A letter").add(write_letter, text)


@durable.workflow
async def delegate(depth: int | None) -> None:
    if depth is not None:
        await draft_below(depth, await durable.receive("text"))
        await durable.continue_as_new(delegate, None)
    await durable.receive("go")


@pytest.mark.parametrize("depth", [0, 1])
async def test_a_draft_of_a_removed_descendant_is_listed(new_service, tmp_path, depth) -> None:
    async with new_service([delegate, draft_below]) as service:
        labelled = delegate.options(labels={"subject": PERSON})
        run = await service.start_workflow(labelled, depth, id="run")
        await run.send("text", "a secret")
        await until_receiving(service, "run", 1)

        async def is_only_record() -> bool:
            await Internals(service).remove_finished(0)
            return [it.coordination_id for it in await service.history()] == ["run"]

        await until(is_only_record)
        await complete(service, "run")
        erase = partial(service.erase, PERSON, {"rows": "facts.id"}, patience=PATIENCE)
        [location] = (await erase()).locations
        assert location.startswith("drafts/")
        assert (await erase(confirmed=[location])).is_complete
        assert files_with_person(tmp_path, "a secret") == ""


@durable.workflow(key="key", debounce_seconds=30)
async def settle(key: str, who: str) -> None:
    await durable.receive("news")


async def test_runs_that_forwarded_a_message_to_an_erased_run_are_listed(new_service, tmp_path):
    async with new_service([settle]) as service:
        first = await service.start_workflow(settle, "key", "nobody", id="first")
        await first.send("news", "a secret")
        await service.start_workflow(settle, "key", "nobody", id="second")
        await service.start_workflow(settle, "key", PERSON, id="last")
        await skip_time(service, 60)
        await first.result(PATIENCE)
        erase = partial(service.erase, PERSON, {"rows": "facts.id"}, patience=PATIENCE)
        for _ in range(2):
            receipt = await erase()
            assert sorted(receipt.locations) == ["journal/first", "journal/second"]
        assert (await erase(confirmed=receipt.locations)).is_complete
        assert files_with_person(tmp_path, "a secret") == ""


async def send_secret(service, id: str, *runs: str, kind="two_phase_commit", **options) -> None:
    message = {"store": "workflows", "type": "send", "topic": "news", "value": "a secret"}
    message |= {"message_id": id, **({"compensation": None} if "saga" in kind else {})}
    operations = [{**message, "run": it} for it in runs]
    request = CoordinationRequest(id, CoordinationType(kind), ["workflows"], operations, **options)
    (await service.coordinate_transaction(request)).raise_for_state()
    await service.wait_for(id, PATIENCE)


async def test_requests_that_only_sent_messages_to_a_run_are_erased_with_it(new_service, tmp_path):
    kinds = "two_phase_commit", "saga_orchestration", "eventual_consistency"
    async with new_service() as service:
        await service.start_workflow(mention, "nowhere", PERSON, id="own")
        await service.start_workflow(mention, "nowhere", "bob", id="other")
        async with service.transaction("unrelated") as tx:
            tx.send("other", "news", "own")
        for kind in kinds:
            await send_secret(service, kind, "own", kind=kind)
        await complete(service, "own")
        await send_secret(service, "dropped", "own")
        await assert_erased(service, tmp_path)
        assert files_with_person(tmp_path, "a secret") == ""
        assert await service.describe("unrelated")


async def test_a_sender_can_be_repeated_while_its_run_is_open(new_service, tmp_path):
    async with new_service() as service:
        await service.start_workflow(mention, "nowhere", PERSON, id="own")
        await send_secret(service, "sender", "own")
        assert not (await service.erase(PERSON, {"rows": "facts.id"}, patience=0.2)).is_complete
        await send_secret(service, "sender", "own")
        await complete(service, "own")
        await assert_erased(service, tmp_path)
        assert files_with_person(tmp_path, "a secret") == ""


@durable.workflow
async def notify(id: str) -> None:
    async with durable.transaction() as tx:
        tx.send(id, "news", "a secret")


async def test_senders_that_may_be_about_others_are_listed_until_reviewed(new_service):
    async with new_service([mention, notify]) as service:
        await service.start_workflow(mention, "nowhere", "bob", id="own")
        await send_secret(service, "earlier", "own")
        await complete(service, "own")
        await Internals(service).call_engine(Coordinator.remove, ["own"])
        await expire_tombstone(service, "own")
        async with service.transaction("start") as tx:
            tx.start_workflow(mention, "published", "a secret", id="own")
        await service.start_workflow(mention, "nowhere", "bob", id="other")
        await send_secret(service, "both", "own", "other")
        await send_secret(service, "of-bob", "own", metadata={"subject": "bob"})
        async with service.transaction("write") as tx:
            tx.on("files").put("stock", "7")
            tx.send("own", "news", "a secret")
        await (await service.start_workflow(notify, "own", id="run")).result(PATIENCE)
        await complete(service, "own")
        erase = partial(service.erase, PERSON, {"rows": "facts.id"}, patience=PATIENCE)
        ids = {"earlier", "start", "both", "of-bob", "write", "run"}
        for _ in range(2):
            assert {it.split("/")[1] for it in (await erase()).locations} == ids
        assert (await erase(confirmed=["journal/start"], checked=["journal"])).is_complete
        assert ids - {it.coordination_id for it in await service.history()} == {"start"}


async def test_a_message_through_a_joined_run_is_listed(new_service, tmp_path):
    async with new_service([settle]) as service:
        first = await service.start_workflow(settle, "key", "nobody", id="first")
        await service.start_workflow(settle, "key", PERSON, id="last")
        await skip_time(service, 60)
        await service.wait_for("first", PATIENCE)
        await send_secret(service, "sender", "first")
        await first.result(PATIENCE)
        erase = partial(service.erase, PERSON, {"rows": "facts.id"}, patience=PATIENCE)
        locations = sorted((await erase()).locations)
        assert locations == ["journal/first", "journal/sender"]
        assert (await erase(confirmed=locations)).is_complete
        assert files_with_person(tmp_path, "a secret") == ""


async def test_a_draft_with_a_message_to_an_erased_run_is_listed(new_service, tmp_path):
    async def tell(tx, id: str, text: str) -> None:
        tx.send(id, "news", text)

    async with new_service() as service:
        await service.start_workflow(mention, "nowhere", PERSON, id="own")
        await service.draft("news").add(tell, "own", "a secret")
        await service.draft("news").add(tell, "other", "own")
        await complete(service, "own")
        erase = partial(service.erase, PERSON, {"rows": "facts.id"}, patience=PATIENCE)
        for _ in range(2):
            [location] = (await erase()).locations
        assert (await erase(confirmed=[location])).is_complete
        assert files_with_person(tmp_path, "a secret") == ""


async def test_confirming_the_journal_keeps_the_parts_of_continued_runs(new_service) -> None:
    async with new_service() as service:
        await serve_person(service, "child", {})
        receipt = await service.erase("carl", {"rows": "facts.id"}, confirmed=["journal"])
        assert receipt.journal == 0 and "has continued as new" in receipt.left[0]
        assert (await service.erase("carl", {"rows": "facts.id"}, checked=["journal"])).is_complete


@pytest.mark.parametrize("child_id", [None, "chosen"])
async def test_a_finished_child_of_an_open_run_is_removed_or_reported(
    new_service, tmp_path, child_id
) -> None:
    async with new_service() as service:
        run = await service.start_workflow(supervise, child_id, id="run")

        async def children() -> tuple[str, ...]:
            return (await run.describe()).children

        await until(children)
        [child] = await children()
        await until_receiving(service, child)
        await complete(service, child)
        await until_receiving(service, "run")
        left = await left_by_erase(service)
        is_kept = await service.describe(child) is not None
        assert ["1 finished child" in it for it in left] == [True] * is_kept
        await complete(service, "run")
        await assert_erased(service, tmp_path)


@pytest.mark.parametrize(("id", "user"), [("daily", PERSON), (f"tidy-{PERSON}", "")])
async def test_a_schedule_is_reported_until_it_is_deleted(new_service, tmp_path, id, user) -> None:
    async with new_service() as service:
        await service.schedule(tidy, "bob", id="other", every_seconds=DAY)
        schedule = await service.schedule(tidy, user, id=id, every_seconds=DAY)
        if user:
            await complete(service, (await schedule.run_now()).id)
        [left] = await left_by_erase(service)
        assert "of 1 schedule;" in left and ".delete()" in left and schedule_id(id) in left
        # Only an id can be a coincidence.
        receipt = await service.erase(PERSON, {"rows": "facts.id"}, checked=["journal"])
        assert receipt.is_complete == (not user)
        await schedule.delete()
        await assert_erased(service, tmp_path)
        assert [it.id for it in await service.schedules()] == ["other"]
        # These words occur only in the structure of the records.
        for subject in ("last", "plan", "imports"):
            assert await left_by_erase(service, subject) == []


async def test_a_run_of_a_person_with_a_similar_name_is_kept(new_service) -> None:
    async with new_service() as service:
        other = f"{PERSON}-marie"
        schedule = await service.schedule(tidy, other, id=f"tidy-{other}", every_seconds=DAY)
        run = await schedule.run_now()
        await complete(service, run.id)
        await left_by_erase(service)
        assert await run.result(PATIENCE) == other


async def test_an_old_definition_is_reported_until_a_service_can_drop_it(
    new_service, tmp_path
) -> None:
    async with new_service() as service:
        for user in (PERSON, "bob"):
            await service.schedule(tidy, user, id="daily", every_seconds=DAY)
    async with new_service(None) as service:
        [left] = await left_by_erase(service)
        assert "only a service with workflows" in left
    async with new_service() as service:
        await assert_erased(service, tmp_path)
        assert await (await service.get_schedule("daily").run_now()).result(PATIENCE) == "bob"


async def test_a_queue_drops_the_ids_of_finished_runs(new_service, tmp_path) -> None:
    async with new_service() as service:
        for id, tenant in ((f"for-{PERSON}", PERSON), ("first", "bob")):
            await service.start_workflow(ingest, tenant, id=id)
            await until_receiving(service, id)
        second = await service.start_workflow(ingest, "bob", id="second")
        assert "the ids of open runs in 1 queue" in (await left_by_erase(service))[0]
        await complete(service, f"for-{PERSON}")
        await assert_erased(service, tmp_path)
        assert (await second.describe()).state == "queued"
        for id in ("first", "second"):
            await complete(service, id)


async def test_a_suspended_run_is_reported_and_a_suspended_queue_is_compacted(
    new_service, tmp_path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 0.01)
    ids = f"for-{PERSON}", "second"
    async with new_service() as service:
        await service.start_workflow(ingest, PERSON, id=ids[0])
        await until_receiving(service, ids[0])
        await service.start_workflow(ingest, PERSON, id=ids[1])
        await until_suspended(service, *ids)
        assert "2 coordinations still open" in (await left_by_erase(service))[-1]
        for id in ids:
            await complete(service, id)
        await until_suspended(service, "unanimity.queue/imports")
        await assert_erased(service, tmp_path)


@durable.step
async def read_part(part: object) -> None: ...


@durable.workflow
async def digest(parts: list[object], cuts: list[int]) -> None:
    for part in parts:
        await read_part(part)
    for cut in cuts:
        # The name begins in a prefix that the two prompts share.
        await read_part(f"{'.' * cut}{PERSON[:4]}{'-' * 600}")
        await read_part(f"{'.' * cut}{PERSON}{'-' * 600}")
    await durable.receive("go")


@pytest.mark.parametrize("is_finished", [False, True])
async def test_a_person_is_found_in_values_that_are_stored_compactly(new_service, is_finished):
    rng = random.Random(seed())
    filler = ["." * 20_000, [rng.random() for _ in range(200)]]
    text = f"{'.' * rng.randrange(600, 900)} {PERSON} "
    arguments = {
        "in-field": ([*filler, {"user": PERSON, "text": "." * 600}], []),
        "in-text": ([*filler, text], []),
        "in-bytes": ([*filler, text.encode()], []),
        "in-prompt": (filler, [256 * rng.randrange(3, 9) - rng.randrange(1, 5)]),
        "in-floats": ([array.array("f", f" {PERSON}  ".encode() * 100).tolist()], []),
    }
    async with new_service([digest]) as service:
        for id, given in arguments.items():
            run = await service.start_workflow(digest, *given, id=id)
            await until_receiving(service, id)
            if is_finished:
                await run.send("go")
                await run.result()
    async with new_service([digest]) as service:
        receipt = await service.erase(PERSON, {"rows": "facts.id"}, patience=PATIENCE)
        assert (await service.describe("in-field") is None) == is_finished
        listed = [id for id in arguments if id in " ".join(receipt.left)]
        assert listed == ["in-text", "in-bytes", "in-prompt"]
        assert is_finished or receipt.left[0].startswith("1 coordination still open")
