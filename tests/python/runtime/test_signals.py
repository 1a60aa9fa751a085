"""The package installs no signal handler, and keeps the behaviour of asyncio and the system."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from boundary.programs import DEVELOPMENT, line_of, run, run_forked, start, start_forked
from suite import sized

PATIENCE = 60.0

RECOVERY = """
async def main():
    left, right = Ledger("left"), Ledger("right")
    async with CoordinationService({"left": left, "right": right}) as service:
        for name in ("a", "b"):
            result = await service.wait_for(name, timeout=30)
            print(name, result.final_state.value)
        assert await service.list_active_coordinations() == []
asyncio.run(main())
"""


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("where", ["prepare", "commit"])
def test_ctrl_c_behaves_as_in_plain_asyncio_and_recovery_finishes(
    where: str, tmp_path: Path
) -> None:
    source = f"""
    async def main():
        gated = Gated("left", {where!r})
        async with CoordinationService({{"left": gated, "right": Ledger("right")}}) as service:
            tasks = [asyncio.ensure_future(service.coordinate_transaction(put(name)))
                     for name in ("a", "b")]
            while gated.arrived < 2:
                await asyncio.sleep(0.001)
            print("pending", flush=True)
            try:
                await asyncio.gather(*tasks)
            finally:
                print("cancelled", flush=True)
                await service.close(timeout=0.2)
    try:
        asyncio.run(main())
    except KeyboardInterrupt:
        print("interrupted", flush=True)
        raise
    """
    with start(source, tmp_path, DEVELOPMENT) as process:
        line_of(process, "pending")
        process.send_signal(signal.SIGINT)
        output, complaints = process.communicate(timeout=PATIENCE)
    assert process.returncode == -signal.SIGINT
    assert output.split() == ["cancelled", "interrupted"]
    assert complaints.rstrip().endswith("KeyboardInterrupt")
    assert "never" not in complaints and "Warning" not in complaints, complaints
    code, output, complaints = run_forked(RECOVERY, tmp_path)
    end = "aborted" if where == "prepare" else "committed"
    assert (code, output, complaints) == (0, f"a {end}\nb {end}\n", "")


INTERRUPTS = """
import collections, inspect, warnings, unanimity
OURS = (os.path.dirname(unanimity.__file__), inspect.getfile(Ledger))
# Python drops a new coroutine if the signal arrives as the call that created it returns.
warnings.filterwarnings("ignore", "coroutine 'Ledger.*' was never awaited")
hits, is_complete = collections.Counter(), False

def interrupt_at_next_point(times):
    checks = 0
    def profile(frame, event, argument):
        global is_complete
        nonlocal checks
        code = frame.f_code
        # Python checks for signals when a function starts and when a native call returns.
        can_resume = code.co_flags & (inspect.CO_COROUTINE | inspect.CO_GENERATOR)
        is_check = event == "c_return" or (event == "call" and not can_resume)
        if is_check and code.co_filename.startswith(OURS):
            point, checks = (code, frame.f_lasti), checks + 1
            is_complete = checks > 5_000
            if hits[point] < times or is_complete:
                hits[point] += 1
                sys.setprofile(None)
                gc.enable()
                signal.raise_signal(signal.SIGINT)
    # Python ignores an exception in a finalizer.
    gc.disable()
    sys.setprofile(profile)
"""


@pytest.mark.long
def test_ctrl_c_without_asyncios_own_handler_stops_the_loop_at_once(tmp_path: Path) -> None:
    # The program interrupts itself at each point of the package and its stores. It avoids asyncio's
    # own code, where a KeyboardInterrupt can lose a task's wake-up and hang any program.
    source = f"""
async def main(round):
    signal.signal(signal.SIGINT, signal.default_int_handler)
    stores = dict(left=Ledger("left"), right=Ledger("right"))
    async def work(name):
        for number in range(1_000_000):
            await service.coordinate_transaction(put("%d-%d-%d" % (round, name, number)))
    async with CoordinationService(stores) as service:
        workers = [asyncio.ensure_future(work(n)) for n in range(3)]
        interrupt_at_next_point({sized(gate=2, long=10)})
        try:
            await asyncio.wait(workers)
        finally:
            last = await service.coordinate_transaction(put("last-%d" % round))
            if not last.success:
                os.write(1, b"failed ")
while not is_complete:
    try:
        asyncio.run(main(hits.total()))
        sys.exit("the interrupt was lost")
    except KeyboardInterrupt:
        pass
print(*(code.co_name for code, _ in hits))
"""
    code, output, complaints = run(INTERRUPTS + source, tmp_path)
    assert code == 0 and "failed" not in output.split(), complaints
    assert {"_on_wakeup", "_start_runner", "_runner", "_submit"} <= set(output.split())
    # asyncio reports the task that the interrupt hits. These messages would be our fault.
    for complaint in ("was destroyed", "Exception ignored", "_runtime/bridge.py"):
        assert complaint not in complaints, complaints


def test_a_sigterm_without_a_handler_kills_and_recovery_finishes(tmp_path: Path) -> None:
    source = """
    async def main():
        gated = Gated("left", "commit")
        service = CoordinationService({"left": gated, "right": Ledger("right")})
        tasks = [asyncio.ensure_future(service.coordinate_transaction(put(name)))
                 for name in ("a", "b")]
        while gated.arrived < 2:
            await asyncio.sleep(0.001)
        assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
        print("pending", flush=True)
        await asyncio.gather(*tasks)
    asyncio.run(main())
    """
    with start_forked(source, tmp_path) as process:
        line_of(process, "pending")
        process.send_signal(signal.SIGTERM)
        _, complaints = process.communicate(timeout=PATIENCE)
    assert (process.returncode, complaints) == (-signal.SIGTERM, "")
    assert run_forked(RECOVERY, tmp_path) == (0, "a committed\nb committed\n", "")


def test_the_first_sigterm_closes_by_the_programs_handler_and_the_second_kills(
    tmp_path: Path,
) -> None:
    source = """
    async def main():
        gated = Gated("left", "commit")
        ending = asyncio.Event()
        loop = asyncio.get_running_loop()
        def end():
            loop.remove_signal_handler(signal.SIGTERM)
            ending.set()
        loop.add_signal_handler(signal.SIGTERM, end)
        async with CoordinationService({"left": gated, "right": Ledger("right")}) as service:
            tasks = [asyncio.ensure_future(service.coordinate_transaction(put(name)))
                     for name in ("a", "b")]
            while gated.arrived < 2:
                await asyncio.sleep(0.001)
            print("pending", flush=True)
            await ending.wait()
            print("ending", flush=True)
            if "OPEN" in os.environ:
                gated.opened.set()
            await service.close()
            print(*[task.result().final_state.value for task in tasks], flush=True)
    asyncio.run(main())
    """
    with start(source, tmp_path / "first", DEVELOPMENT, OPEN="1") as process:
        line_of(process, "pending")
        process.send_signal(signal.SIGTERM)
        output, complaints = process.communicate(timeout=PATIENCE)
    assert (process.returncode, complaints) == (0, "")
    assert output.split() == ["ending", "committed", "committed"]

    with start_forked(source, tmp_path / "second") as process:
        line_of(process, "pending")
        process.send_signal(signal.SIGTERM)
        line_of(process, "ending")
        process.send_signal(signal.SIGTERM)
        _, complaints = process.communicate(timeout=PATIENCE)
    assert (process.returncode, complaints) == (-signal.SIGTERM, "")
    code, output, complaints = run_forked(RECOVERY, tmp_path / "second")
    # The other one may not have been decided when the process was killed.
    assert (code, complaints) == (0, "") and output.startswith("a "), output
    assert set(output.split()[1::2]) in ({"committed"}, {"committed", "aborted"})


@pytest.mark.parametrize(
    "signal_name, handler, code",
    [
        ("SIGINT", "signal.default_int_handler", -signal.SIGINT),
        ("SIGTERM", "lambda *_: sys.exit(3)", 3),
        ("SIGTERM", "functools.partial(leave, 4)", 4),
    ],
)
def test_what_a_signal_raises_in_the_middle_of_a_step_ends_the_program(
    signal_name: str, handler: str, code: int, tmp_path: Path
) -> None:
    source = f"""
    import functools
    from unanimity import Participant, Saga
    def leave(code, *_):
        raise SystemExit(code)
    shop = Participant("shop")
    @shop.operation("count")
    async def count(request):
        # A retry can start while the loop shuts down, and no signal would interrupt it.
        if request.attempt == 1:
            print("pending", flush=True)
            while True:
                pass
    async def main():
        signal.signal(signal.{signal_name}, {handler})
        saga = Saga("order")
        saga.step("shop", "count", compensation=None)
        # Not closed: a close() would wait for the step, which is tried again.
        await saga.run(CoordinationService({{"shop": shop}}))
    asyncio.run(main())
    """
    with start(source, tmp_path) as process:
        line_of(process, "pending")
        process.send_signal(getattr(signal, signal_name))
        process.communicate(timeout=PATIENCE)
    assert process.returncode == code


@pytest.mark.skipif(not Path("/proc/self/task").exists(), reason="needs /proc")
def test_the_engines_threads_leave_signals_to_the_interpreter(tmp_path: Path) -> None:
    source = """
    import pathlib
    from unanimity import FileStore, SqliteStore
    async def main():
        stores = {"rows": SqliteStore("rows.db"), "files": FileStore("files")}
        async with CoordinationService(stores, journal="journal.db") as service:
            async with service.transaction() as tx:
                tx.on("rows").execute("CREATE TABLE t (n)")
                tx.on("files").put("a", "b")
            for path in pathlib.Path("/proc/self/task").glob("*/status"):
                lines = path.read_text().splitlines()
                status = dict(line.partition(":\\t")[::2] for line in lines)
                if status["Name"].startswith("unanimity-"):
                    print(int(status["SigBlk"], 16) >> (signal.SIGINT - 1) & 1)
    asyncio.run(main())
    """
    code, output, _ = run(source, tmp_path)
    assert (code, set(output.split())) == (0, {"1"})
