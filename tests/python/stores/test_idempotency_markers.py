"""A repeated call deletes the markers that an interrupted call has left in a store."""

from __future__ import annotations

import uuid
from contextlib import ExitStack

import pytest

from servers.client_stores import FalkorServer, make_falkor
from servers.graph_stores import make_ladybug
from suite_rules import with_client
from unanimity import OperationRequest, PrepareRequest
from unanimity._stores.staged.area import Change
from unanimity._stores.staged.duties import StagedDuties, staging_at

MARKERS = "MATCH (d:UnanimityDone) RETURN d"
TEXTS = "MATCH (t:Text) RETURN t.name"


class MarkingStore(StagedDuties):
    """Has markers like the graph stores, whose clients are not installed in the gate."""

    def __init__(self, staging):
        super().__init__(staging_at(staging, "marking"), "marking")
        self.rows = {MARKERS: [], TEXTS: []}

    async def fetch(self, statement):
        return self.rows[statement]

    def _keys_to_hold(self, operations):
        return set()

    def _changes(self, operations, note):
        return [Change(uuid.uuid4().hex, it["parameters"]["name"]) for it in operations], None

    def _apply(self, changes):
        self.rows[MARKERS] += self._markers_of(changes)
        self.rows[TEXTS] += [[change.value] for change in changes]

    def _markers_of(self, changes):
        return [change.key for change in changes]

    def _delete_markers(self, ids):
        self.rows[MARKERS] = [id for id in self.rows[MARKERS] if id not in ids]


@pytest.fixture(params=[with_client(kind, kind) for kind in ("plain", "falkordb", "ladybug")])
async def store(request, tmp_path):
    staging = str(tmp_path / "staging.db")
    with ExitStack() as servers:
        if request.param == "falkordb":
            store = make_falkor(servers.enter_context(FalkorServer()).url(), staging)
        elif request.param == "ladybug":
            store = make_ladybug(str(tmp_path), staging)
        else:
            store = MarkingStore(staging)
        yield store
        await store.close()


def create(name):
    statement = "CREATE (:Text {name: $name})"
    return {"type": "execute", "statement": statement, "parameters": {"name": name}}


def lose_connection(ids):
    raise ConnectionError("lost")


def interrupt_after_apply(store, patch):
    apply = store._apply

    def apply_and_disconnect(changes):
        apply(changes)
        patch.setattr(store, "_delete_markers", lose_connection)

    patch.setattr(store, "_apply", apply_and_disconnect)


@pytest.mark.parametrize(
    ("calls", "names"),
    [
        (["prepare", "commit", "commit"], ["a", "b"]),
        (["execute", "execute"], ["a"]),
        (["execute", "compensate"], ["a", "b"]),
        (["execute", "compensate", "compensate"], ["a", "b"]),
    ],
    ids="-".join,
)
async def test_no_marker_outlives_the_call_after_an_interruption(store, calls, names):
    step = OperationRequest("t", "1", {**create("a"), "compensation": create("b")}, 1, {}, 30)
    prepare = PrepareRequest("t", [create("a"), create("b")], 30)
    methods = {
        "prepare": lambda: store.prepare_transaction(prepare),
        "commit": lambda: store.commit_transaction("t"),
        "execute": lambda: store.execute_operation(step),
        "compensate": lambda: store.compensate_operation(step),
    }
    *earlier, interrupted, last = (methods[name] for name in calls)
    for call in earlier:
        await call()
    with pytest.MonkeyPatch.context() as patch, pytest.raises(ConnectionError):
        interrupt_after_apply(store, patch)
        await interrupted()
    assert await store.fetch(MARKERS) != []
    await store.close()

    assert (await last()).status == "SUCCESS"
    assert await store.fetch(MARKERS) == []
    assert sorted(await store.fetch(TEXTS)) == [[name] for name in names]
