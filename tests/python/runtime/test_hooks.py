"""The package changes other libraries only as the architecture page says, and when it says."""

import json
import re
import subprocess
import sys

from suite import ROOT
from waiting import PATIENCE

# Prints the depth of our wrappers around each function, after each stage.
PROGRAM = """
import asyncio, concurrent.futures.process, concurrent.futures.thread, json, multiprocessing.pool
import os, queue, selectors, signal, socket, subprocess, sys, threading, time
import anyio._backends._asyncio

def functions():
    found = {}
    for name, module in modules.items():
        for own, value in vars(module).copy().items():
            if not isinstance(value, type):
                found[f"{name}.{own}"] = value
            elif (value.__module__, value.__name__) == (name, own):
                found.update({f"{name}.{own}.{it}": f for it, f in vars(value).copy().items()})
    return {name: getattr(it, "__func__", it) for name, it in found.items()}

def depth(function):
    file = getattr(getattr(function, "__code__", None), "co_filename", "")
    is_ours = f"{os.sep}unanimity{os.sep}_" in file
    return is_ours and 1 + depth(getattr(function, "__wrapped__", None))

def report(stage):
    print(json.dumps([stage, {it: depth(f) for it, f in functions().items() if depth(f)}]))

modules = {name: it for name, it in sys.modules.copy().items() if hasattr(it, "__dict__")}
del modules["__main__"], modules["__mp_main__"]
from unanimity import Participant, durable, sync
report("an import")
with sync.CoordinationService({"notes": sync.FileStore("notes")}, journal="first.db") as service:
    with service.transaction() as tx:
        tx.lock("notes", "ann")
        tx.on("notes").put("ann", "likes tea")
report("a first transaction")
files, shop = sync.FileStore("files"), Participant("shop")
shop.operation("book")(lambda _: None)
with sync.CoordinationService({"files": files, "shop": shop}, journal="journal.db") as service:
    report("a service or a bus with Python code")
    for name in "ab":
        @durable.workflow(name=name)
        async def order(): ...
    report("a workflow definition")
"""


def documented():
    page = (ROOT / "docs/internals/architecture.md").read_text()
    section = page.partition("## Changes to other libraries")[2].partition("\n## ")[0]
    rows = [line.split(" | ") for line in section.splitlines() if line.startswith("| `")]
    return {name: stage for names, stage, _ in rows for name in re.findall("`(.+?)`", names)}


def test_each_function_is_wrapped_once_and_at_the_documented_moment(tmp_path):
    command = [sys.executable, "-c", PROGRAM]
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=PATIENCE)
    first_seen = {}
    for stage, depths in map(json.loads, output.splitlines()):
        assert set(depths.values()) <= {1}, depths
        first_seen = dict.fromkeys(depths, stage) | first_seen
    assert first_seen == documented()
