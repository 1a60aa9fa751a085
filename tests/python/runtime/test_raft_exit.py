"""A program with a cluster node exits cleanly, and a forked child cannot use the node."""

from __future__ import annotations

import textwrap
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from boundary.programs import DEVELOPMENT, run
from suite import sized

RUNS = sized(gate=1, long=5)
AT_ONCE = 3

NODE = """
from servers.server_places import free_port
from unanimity import RaftConsensusService

def node(**more):
    place = f"a=127.0.0.1:{free_port()}"
    return RaftConsensusService("a", [place], 5_000, 100, data_dir="node", **more)
"""

VARIANTS: dict[str, str] = {
    "closed": """
        async def main():
            async with node() as raft:
                assert await raft.propose_coordination_decision("t", "COMMIT", {})
        asyncio.run(main())
        """,
    "not closed": """
        async def main():
            raft = node()
            assert await raft.propose_coordination_decision("t", "COMMIT", {})
        asyncio.run(main())
        gc.collect()
        """,
    "proposals pending": """
        async def main():
            raft = node()
            await raft.start()
            propose = raft.propose_coordination_decision
            tasks = [asyncio.ensure_future(propose(f"t{n}", "COMMIT", {})) for n in range(100)]
            await asyncio.sleep(0)
        asyncio.run(main())
        """,
    "closed, and opened again on its data": """
        async def main():
            for turn in range(3):
                async with node() as raft:
                    expected = None if turn == 0 else "COMMIT"
                    found = await raft.get_consensus_status("t")
                    assert (found and found["decision"]) == expected, found
                    assert await raft.propose_coordination_decision("t", "COMMIT", {})
        asyncio.run(main())
        """,
    "two loops, one after the other": """
        raft = node()
        async def first():
            assert await raft.propose_coordination_decision("t", "COMMIT", {})
        async def second():
            assert (await raft.get_consensus_status("t"))["decision"] == "COMMIT"
            await raft.close()
        asyncio.run(first())
        asyncio.run(second())
        """,
    "under a service that is not closed": """
        async def main():
            stores = {"left": Ledger("left"), "right": Ledger("right")}
            service = CoordinationService(stores, consensus_service=node())
            (await service.coordinate_transaction(put("a"))).raise_for_state()
        asyncio.run(main())
        """,
}


def _indented(source: str) -> str:
    # `run` removes only the common indentation, and NODE has none.
    return NODE + textwrap.dedent(source)


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("name", VARIANTS)
def test_a_program_with_a_node_exits_cleanly(name: str, tmp_path: Path) -> None:
    source = _indented(VARIANTS[name])

    def once(number: int) -> tuple[int, str, str]:
        return run(source, tmp_path / str(number), DEVELOPMENT)

    with ThreadPoolExecutor(AT_ONCE) as pool:
        ends = list(pool.map(once, range(RUNS)))
    assert ends == [(0, "", "")] * RUNS


def test_a_forked_child_cannot_use_its_parents_node(tmp_path: Path) -> None:
    source = _indented(
        """
        async def main():
            raft = node()
            await raft.start()
            child = os.fork()
            if child == 0:
                code = 99
                try:
                    code = in_child(raft)
                finally:
                    os._exit(code)
            for number in range(10):
                assert await raft.propose_coordination_decision(f"t{number}", "COMMIT", {})
            _, status = os.waitpid(child, 0)
            print("child", os.waitstatus_to_exitcode(status))
            await raft.close()

        def in_child(raft):
            try:
                raft.current_term
            except ServiceElsewhere as error:
                assert str(os.getpid()) in str(error) and str(os.getppid()) in str(error), error
                return 0
            return 1

        asyncio.run(main())
        """
    )
    code, output, complaints = run(source, tmp_path)
    assert (code, output) == (0, "child 0\n"), complaints
