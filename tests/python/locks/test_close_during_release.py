"""A service can close before the lock server has responded to its last release."""

from __future__ import annotations

from boundary.programs import PATIENCE, line_of, run, start_forked

SERVER = """
async def main():
    resumed = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGCONT, resumed.set)
    async with CoordinationService({"left": Ledger("left")}, journal="j.db") as service:
        for state in ("serving", "locked again"):
            async with service.transaction() as tx:
                tx.add("left", "put", key="key", value=1)
            print(state, flush=True)
            await resumed.wait()

asyncio.run(main())
"""

CLIENT = """
class StopsTheServer(Ledger):
    async def commit_transaction(self, transaction_id):
        os.kill(int(os.environ["SERVER"]), signal.SIGSTOP)
        return await super().commit_transaction(transaction_id)

async def main():
    async with CoordinationService({"left": StopsTheServer("left")}, journal="j.db") as service:
        async with service.transaction() as tx:
            tx.add("left", "put", key="key", value=2)

asyncio.run(main())
os.kill(int(os.environ["SERVER"]), signal.SIGCONT)
"""


def test_nothing_is_logged_and_the_lock_becomes_free(tmp_path):
    with start_forked(SERVER, tmp_path) as server:
        line_of(server, "serving")
        assert run(CLIENT, tmp_path, SERVER=str(server.pid)) == (0, "", "")
        line_of(server, "locked again")
        assert server.wait(PATIENCE) == 0
