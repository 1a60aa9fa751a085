"""The terms of a keyword search, and its index: other programs, migration and erasure."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from datetime import datetime, timezone

import pytest

from unanimity import PostgresStore, SqliteStore
from unanimity._governance.keys.journal_pages import records_of
from unanimity._memory.search import keywords
from unanimity._memory.search.keywords import _digest
from unanimity._memory.search.tokens import terms_of_query, terms_of_text
from unanimity.memory import Memory

NOTES = {"keys": {"rows": "notes.nr"}, "columns": {"text": "body", "subject": "owner"}}
# Enough texts that a search moves them into the index.
FILLER = ", ".join(f"({number}, 'filler {number}', 'eve')" for number in range(100, 140))
# What earlier releases created for the table `notes`.
VERSION_1 = {
    "sqlite": """
        CREATE TABLE notes_words_ids (number INTEGER PRIMARY KEY, id NOT NULL UNIQUE);
        CREATE VIRTUAL TABLE notes_words USING fts5(text);
        INSERT INTO notes_words_ids (id) SELECT nr FROM notes;
        INSERT INTO notes_words (rowid, text)
            SELECT number, body FROM notes JOIN notes_words_ids ON id = nr;
        CREATE TRIGGER notes_words_added AFTER INSERT ON notes BEGIN
            INSERT INTO notes_words_ids (id) VALUES (NEW.nr);
            INSERT INTO notes_words (rowid, text) VALUES (last_insert_rowid(), NEW.body); END;
        CREATE TRIGGER notes_words_changed AFTER UPDATE OF nr, body ON notes BEGIN
            DELETE FROM notes_words_ids WHERE id = OLD.nr; END;
        CREATE TRIGGER notes_words_deleted AFTER DELETE ON notes BEGIN
            DELETE FROM notes_words_ids WHERE id = OLD.nr; END""",
    "postgres": "CREATE INDEX notes_words ON notes "
    "USING gin (to_tsvector('simple', coalesce(body, '')))",
}


class Notes:
    """An application's table, which it changes without a `Memory`."""

    def __init__(self, kind, folder, postgres):
        self.kind, self._file, self._postgres = kind, folder / "notes.db", postgres
        self._database = postgres and postgres.create_database()
        self.create()

    def create(self):
        options = "" if self._postgres else "WITHOUT ROWID"
        self.run(f"CREATE TABLE notes (nr TEXT PRIMARY KEY, body TEXT, owner TEXT) {options}")
        self.run(f"INSERT INTO notes VALUES (1, 'old tea', 'ann'), (2, NULL, NULL), {FILLER}")

    def run(self, script):
        if self._postgres:
            return self._postgres.query(self._database, script)
        with closing(sqlite3.connect(self._file)) as connection:
            connection.executescript(script)

    def memory(self):
        postgres = self._postgres
        store = PostgresStore(postgres.dsn(self._database)) if postgres else SqliteStore(self._file)
        return Memory(store, journal="memory:", **NOTES)


@pytest.fixture(params=["sqlite", "postgres"])
def notes(request, tmp_path):
    postgres = request.getfixturevalue("postgres") if request.param == "postgres" else None
    return Notes(request.param, tmp_path, postgres)


async def found(memory, query):
    return [fact.id for fact in await memory.recall(words=query)]


async def indexed_terms(memory):
    rows = await memory.service.stores["rows"].fetch("SELECT term FROM unanimity_notes_terms")
    return {row["term"] for row in rows}


@pytest.mark.parametrize(
    ("query", "text", "other"),
    [
        ("config.yaml", "see /etc/app/config.yaml.", "configure"),
        ("user", "the user_id is 7", "users"),
        ("STRASSE", "Hauptbahnhof, Straße 1", "Strass"),
        ("cafe\u0301", "CAFÉ", "caf"),
        ("istanbul", "İSTANBUL", "stanbul"),
        ("αθηνα", "Αθήνα", "αθην"),
        ("елка", "Ёлка", "белка"),
        ("мой", "Мой дом", "мои"),
        ("दिल्ली", "वह दिल्ली में", "दिल"),
        ("كتب", "كَتَبَ", "كتاب"),
        ("שלום", "שָׁלוֹם", "שלם"),
        ("北京", "我住在北京。", "京都"),
        ("茶", "他喜欢喝茶", "咖啡"),
        ("iphone", "新しいiPhoneを買う", "phone"),
        ("カタカナ", "\uff76\uff80\uff76\uff85です", "かたかな"),
        ("서울", "서울에서 산다", "울산"),
        ("กาแฟ", "ฉันชอบกาแฟมาก", "ชา"),
        ("lodz tromso da", "Łódź, Tromsø, Đà", "odz troms"),
        ("5", "5½ cups", "51"),
        ("葛城", "葛\U000e0100城", "城"),
        ("acme", "Acme\u2122 tools", "acmetm"),
        ("file", "\ufb01le", "fi le"),
    ],
)
def test_a_query_shares_a_term_with_the_text_that_contains_it(query, text, other):
    terms = set(terms_of_query(query))
    assert terms <= terms_of_text(text).counts.keys()
    assert not terms & terms_of_text(other).counts.keys()


def test_the_stored_form_of_terms_is_that_of_version_2():
    counts, length = terms_of_text("Zoë 3.11 東京")
    assert (list(counts), length) == (["東", "京", "東京", "zoe", "3", "11", "3.11"], 5)
    assert _digest("zoe") == 1927800831426559247


async def test_an_index_of_version_1_is_replaced(notes):
    notes.run(VERSION_1[notes.kind])
    notes.run("INSERT INTO notes VALUES (3, 'tea from 東京', 'bob')")
    async with notes.memory() as memory:
        assert await found(memory, "tea") == ["1", "3"] and await found(memory, "東京") == ["3"]
        assert len(await memory.recall(words="filler", limit=99)) == 40
        await memory.put("4", "more tea")
        await memory.forget("1")
        assert await found(memory, "tea") == ["4", "3"]
    # The name is free again.
    notes.run("CREATE TABLE notes_words (word TEXT)")


async def test_a_table_of_the_user_with_the_name_of_the_old_index_is_kept(notes):
    notes.run("CREATE TABLE notes_words (word TEXT); CREATE TABLE notes_words_ids (id TEXT)")
    async with notes.memory() as memory:
        assert await found(memory, "tea") == ["1"]
    notes.run("DROP TABLE notes_words; DROP TABLE notes_words_ids")


async def test_indexed_texts_follow_the_changes_of_other_programs(notes):
    async with notes.memory() as memory:
        assert await found(memory, "tea") == ["1"] and _digest("tea") in await indexed_terms(memory)
        notes.run("UPDATE notes SET body = 'coffee' WHERE nr = '1'")
        notes.run("UPDATE notes SET nr = '5' WHERE nr = '100'; DELETE FROM notes WHERE nr = '101'")
        results = [await found(memory, it) for it in ("tea", "coffee", "100", "101")]
        assert results == [[], ["1"], ["5"], []]
        notes.run("TRUNCATE notes" if notes.kind == "postgres" else "DELETE FROM notes")
        assert await found(memory, "filler") == [] and not await indexed_terms(memory)
    # A migration that rebuilds the table also drops the triggers.
    notes.run("DROP TABLE notes")
    notes.create()
    async with notes.memory() as memory:
        assert await found(memory, "tea") == ["1"]


async def test_memories_can_create_and_fill_the_index_concurrently(notes):
    async with notes.memory() as one, notes.memory() as other:
        assert await asyncio.gather(found(one, "tea"), found(other, "tea")) == [["1"], ["1"]]


async def test_a_text_that_changes_while_it_is_being_indexed_keeps_no_old_terms(notes, monkeypatch):
    def entries_then_change(rows):
        notes.run("UPDATE notes SET body = 'coffee' WHERE nr = '1'")
        return entries(rows)

    entries = keywords._entries
    monkeypatch.setattr(keywords, "_entries", entries_then_change)
    async with notes.memory() as memory:
        assert await found(memory, "tea") == [] and await found(memory, "coffee") == ["1"]
        assert {_digest("tea"), _digest("filler")} & await indexed_terms(memory) == {
            _digest("filler")
        }


async def test_erase_removes_indexed_terms_from_the_tables_and_the_journal(notes):
    async with notes.memory() as memory:

        async def notes_ann():
            records = records_of(memory.service, since=datetime(2000, 1, 1, tzinfo=timezone.utc))
            return any(["'ann'" in repr(record["metadata"]) async for record in records])

        await found(memory, "tea")
        assert await notes_ann()
        receipt = await memory.erase("ann")
        assert receipt.is_complete, receipt.left
        assert _digest("tea") not in await indexed_terms(memory)
        assert not await notes_ann()
        assert await found(memory, "100") == ["100"]


async def test_a_role_without_privileges_on_the_index_can_write_rows(postgres, tmp_path):
    notes = Notes("postgres", tmp_path, postgres)
    role = f"writer_{notes._database}"
    async with notes.memory() as memory:
        await found(memory, "tea")
        notes.run(f"CREATE ROLE {role}; GRANT ALL ON notes TO {role}")
        notes.run(f"SET ROLE {role}; UPDATE notes SET body = 'coffee' WHERE nr = '1'")
        assert await found(memory, "coffee") == ["1"]


async def test_a_text_of_more_than_a_megabyte_is_found(notes):
    async with notes.memory() as memory:
        await found(memory, "tea")
        await memory.put("long", f"{'x' * 1_100_000} {'tea ' * 300} ZX-81")
        assert await found(memory, "zx-81") == ["long"]


async def test_a_search_does_not_wait_for_the_open_transaction_of_a_writer(tmp_path):
    notes = Notes("sqlite", tmp_path, None)
    async with notes.memory() as memory:
        await found(memory, "tea")
        notes.run("UPDATE notes SET body = 'coffee'")
        with closing(sqlite3.connect(tmp_path / "notes.db")) as writer, writer:
            writer.execute("BEGIN IMMEDIATE")
            assert len(await found(memory, "coffee")) == 10
        # The attempt to index has not timed out.
        await memory._search.words._indexing
        assert await indexed_terms(memory) == {_digest("coffee")}
