"""Transfers money between two stores until it is killed, and prints the id of each commit.

It also locks both stores now and then, and appends what it sees to the file "audits".
It uses only the public interface of 0.3.0, so that this release can run it too. Its arguments are a
name, the folder of the books, and its settings as JSON.
"""

import asyncio
import contextlib
import itertools
import json
import os
import random
import sys
from pathlib import Path

import unanimity
from unanimity import AbortResult, CommitResult, PrepareResult

BANKS = ["east", "west"]
ACCOUNTS = ["ann", "bob", "eve", "ida", "joe", "kim"]
# With those of two other processes, they make the intent lock of a store busy.
CALLERS = 8


class Bank:
    """Balances in an append-only file. It reads in the prepare phase, and checks no tokens."""

    def __init__(self, folder, name):
        self.store_name, self.path = name, Path(folder, name)
        self.path.touch()
        self._read_bytes, self._staged = 0, {}
        self.balances = dict.fromkeys(ACCOUNTS, 0)
        self.applied, self.tokens = {}, {}

    def read(self):
        """Catch up with the file. `applied` has what each transfer has changed, in order."""
        with self.path.open("rb") as file:
            file.seek(self._read_bytes)
            text = file.read().rpartition(b"\n")
        self._read_bytes += len(text[0]) + len(text[1])
        for id, *staged in map(json.loads, text[0].splitlines()):
            if staged:
                self._staged.setdefault(id, staged)
            elif id not in self.applied:
                account, balance, tokens = self._staged[id]
                resources = self.store_name, f"{self.store_name}/{account}"
                self.tokens[id] = account, *(tokens.get(it, 0) for it in resources)
                self.applied[id] = balance - self.balances[account]
                self.balances[account] = balance

    def _append(self, *entry):
        with self.path.open("a") as file:
            file.write(json.dumps(entry) + "\n")

    async def prepare_transaction(self, request):
        self.read()
        [change] = request.operations
        balance = self.balances[change["key"]] + change["amount"]
        self._append(request.transaction_id, change["key"], balance, request.fencing_tokens)
        return PrepareResult(self.store_name, "COMMIT")

    async def commit_transaction(self, id):
        # A fault is likely to find a transfer that only one bank has.
        await asyncio.sleep(random.random() / 20)
        self._append(id)
        return CommitResult(self.store_name, "SUCCESS")

    async def abort_transaction(self, id):
        return AbortResult(self.store_name, "SUCCESS")


async def transfer_forever(service, name, level):
    chance = random.Random(name)
    for number in itertools.count():
        amount = chance.randint(1, 100)
        operations = [
            {"store": bank, "type": "add", "key": chance.choice(ACCOUNTS), "amount": sign * amount}
            for bank, sign in zip(BANKS, (1, -1), strict=True)
        ]
        kind = unanimity.CoordinationType.TWO_PHASE_COMMIT
        id = f"{name}-{number}"
        request = unanimity.CoordinationRequest(id, kind, BANKS, operations, 20, level, {})
        with contextlib.suppress(unanimity.UnanimityError):
            if (await service.coordinate_transaction(request)).success:
                os.write(1, f"{id}\n".encode())
                continue
        await asyncio.sleep(0.2)


async def audit_forever(locks, banks, name, path):
    chance = random.Random(name)
    for number in itertools.count():
        await asyncio.sleep(chance.uniform(1, 5))
        mode, requester = chance.choice(["shared", "exclusive"]), f"{name}-{number}"
        with contextlib.suppress(unanimity.UnanimityError):
            held = await locks.acquire_many([(it, mode) for it in banks], requester, 20)
            for bank in banks.values():
                bank.read()
            total = sum(sum(bank.balances.values()) for bank in banks.values())
            places = [(it.fencing_token, len(banks[it.resource_id].applied)) for it in held]
            releases = (locks.release_lock(it.lock_id, requester) for it in held)
            # What it has seen counts only if it still had the locks.
            if all(await asyncio.gather(*releases)):
                with path.open("a") as file:
                    file.write(json.dumps([total, places]) + "\n")


async def report_leadership(node, path):
    while True:
        if node.state == "leader":
            path.write_text(str(os.getpid()))
        await asyncio.sleep(0.2)


async def main(name, folder, settings):
    given = json.loads(settings)
    node = unanimity.RaftConsensusService(*given["node"], **given["place"])
    locks = unanimity.ZooKeeperLockManager(given["zookeeper"], session_timeout_ms=4000)
    banks = {it: Bank(folder, it) for it in BANKS}
    async with unanimity.CoordinationService(banks, node, locks, journal=given["journal"]) as it:
        callers = (transfer_forever(it, f"{name}.{n}", given["level"]) for n in range(CALLERS))
        auditor = audit_forever(locks, banks, f"{name}.audit", Path(folder, "audits"))
        await asyncio.gather(report_leadership(node, Path(folder, "leader")), auditor, *callers)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
