"""Runs random protected blocks and transactions: `random_blocks.py SEED UNITS`.

Each unit writes its token to some places, and logs that it is `ending`, and then `ok`, or that it
has `failed`. A block also increments each place's counter, by reading and rewriting it.
"""

import logging
import os
import random
import signal
import sqlite3
import sys
import time
from contextlib import suppress
from pathlib import Path

from unanimity import DeadlockDetected, TransactionAborted
from unanimity.sync import CoordinationService, FileStore, SqliteStore

FOLDERS = ["a", "a/x", "b"]
USERS = ["ann", "bob"]
PLACES = FOLDERS + USERS


class Failure(Exception):
    pass


def log(*words):
    with Path("log").open("a") as file:
        file.write(" ".join(words) + "\n")


def parts_for(places):
    """Declare the places, sometimes as more than is needed."""
    folders = [it for it in places if it in FOLDERS]
    users = [it for it in places if it in USERS]
    parts = [files.part(chance.choice([it, it, it[0], ""])) for it in folders]
    where = chance.choice([{"user": users}, {"user": users}, {}])
    return parts + [rows.part(it, where=where) for it in ("tokens", "counts") if users]


def write(token, place):
    if place in USERS:
        own.execute("INSERT INTO tokens VALUES (?, ?)", [token, place])
        [[count]] = own.execute("SELECT count FROM counts WHERE user = ?", [place])
        own.execute("UPDATE counts SET count = ? WHERE user = ?", [count + 1, place])
    else:
        Path("files", place, token).touch()
        counter = Path("files", place, "count")
        counter.write_text(str(int(counter.read_text()) + 1))


def transaction(token, places):
    with service.transaction(token, timeout_seconds=100) as tx:
        for place in places:
            if place in USERS:
                tx.on(rows).execute("INSERT INTO tokens VALUES (?, ?)", [token, place])
            else:
                tx.on(files).put(f"{place}/{token}", "")


def block(unit, places, depth):
    """Return the tokens and places that the block keeps."""
    name = unit if depth else f"name {chance.randrange(4)}"
    with service.protect(name, *parts_for(places), timeout_seconds=100):
        kept = []
        for number in range(chance.randint(1, 3)):
            some = chance.sample(places, chance.randint(1, len(places)))
            if (choice := chance.random()) < 0.25 and depth < 2:
                with suppress(Failure):
                    kept += block(f"{unit}.{number}", some, depth + 1)
                continue
            token = f"{'t' if choice < 0.5 else 'w'}{unit}.{number}"
            kept += [f"{token}@{it}" for it in some]
            if token.startswith("t"):
                transaction(token, some)
            else:
                for place in some:
                    write(token, place)
            time.sleep(chance.random() / 100)
        if (fate := chance.random()) < 0.06:
            log("failed", unit.partition(".")[0])
            os.kill(os.getpid(), signal.SIGKILL)
        if fate < 0.35:
            raise Failure
        if depth == 0:
            log("ending", unit, *kept)
        return kept


def run(unit):
    places = chance.sample(PLACES, chance.randint(1, 3))
    if chance.random() < 0.3:
        log("ending", unit, *(f"t{unit}@{it}" for it in places))
        transaction(f"t{unit}", places)
        return log("ok", unit)
    # This transaction is undone, and later repeated with its id.
    with suppress(Failure), service.protect("rehearsal", *parts_for(places), timeout_seconds=100):
        transaction(f"t{unit}", places)
        raise Failure
    with suppress(Failure):
        block(unit, places, 0)
        log("ok", unit)
        log("ending", f"{unit}r", *(f"t{unit}@{it}" for it in places))
        transaction(f"t{unit}", places)
        return log("ok", f"{unit}r")
    return log("failed", unit)


if __name__ == "__main__":
    logging.disable()
    chance = random.Random(sys.argv[1])
    files, rows = FileStore("files"), SqliteStore("rows.db")
    own = sqlite3.connect("rows.db", isolation_level=None, timeout=100)
    with CoordinationService({"files": files, "rows": rows}) as service:
        for number in range(int(sys.argv[2])):
            try:
                run(unit := f"{sys.argv[1]}-{number}")
            except (DeadlockDetected, TransactionAborted) as error:
                # Nested blocks can declare more than the outer one, and so deadlock.
                if "deadlock" not in error.code:
                    raise
                log("failed", unit)
