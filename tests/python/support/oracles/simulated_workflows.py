"""Runs many workflows on the real engine, while a seed decides what happens to their process.

Steps wait until the simulation lets them act, and again until it lets them return. Time jumps, and
the service is closed or killed at random points. A kill replaces the journal with a backup that was
made while all steps were held, which is what the next process would find after a crash.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from unanimity import CoordinationService, _engine, durable
from unanimity.testing import skip_time
from waiting import until

JUMP_SECONDS = 500
"""How far the clock jumps."""
_KILLS_MAX = 2
"""More would park the steps that each kill has interrupted."""
_PAUSE_SECONDS = 0.004


@dataclass
class World:
    """What survives the process of one run: its code, and what its steps have done."""

    code: Any
    """The version that has written the history."""
    deployed: Any = None
    """The version in the current process."""
    holds: set[str] = field(default_factory=set)
    ended: set[tuple[str, bool]] = field(default_factory=set)
    """The calls whose outcomes are recorded: each key, and whether it is a compensation."""
    repeated: list[tuple[str, bool]] = field(default_factory=list)
    """The calls that were executed although their outcomes were recorded."""
    progress: tuple[int, ...] = (0, 0, 0)
    """The numbers of calls, of events and of abandoned calls in the history."""
    is_finished: bool = False
    was_parked: bool = False
    """A run stays parked in the journal until a later process has replayed it."""


class Simulation:
    """The runs of one workflow. Its function finds its `World` by the id of the run."""

    def __init__(self, seed: int, folder: Path, workflow: Any, worlds: dict[str, World]) -> None:
        self.chance, self.worlds = random.Random(seed), worlds
        self.misfits = 0
        """How often a run was parked because the deployed code did not match its history."""
        self._folder, self._workflow = folder, workflow
        self._held: list[asyncio.Future[None]] | None = []
        self._skipped = self._kills = 0

    # ---- what a step calls ---------------------------------------------------------------------

    async def act(self, effect: Callable[[World], None], *, is_compensation: bool = False) -> None:
        """Apply the effect of a step at a random time, and return at a later one."""
        world, call = self.worlds[durable.run_id()], (durable.idempotency_key(), is_compensation)
        if call in world.ended:
            world.repeated.append(call)
        await self._turn()
        effect(world)
        await self._turn()

    async def _turn(self) -> None:
        if self._held is not None:
            self._held.append(asyncio.get_running_loop().create_future())
            await self._held[-1]

    # ---- processes -----------------------------------------------------------------------------

    async def run(self, lives: int, edited: Callable[[Any], Any]) -> dict[str, Any]:
        """Run all workflows through restarts and deployments. Returns each result or error."""
        for life in range(lives):
            for world in self.worlds.values():
                is_edited = life and not world.is_finished and self.chance.random() < 0.3
                world.deployed = edited(world.code) if is_edited else world.code
            await self._live(is_first=not life)
            self._inspect()
        self._held = None
        for world in self.worlds.values():
            world.deployed = world.code
        async with self._service() as service:
            await skip_time(service, self._skipped)

            async def are_finished() -> bool:
                await skip_time(service, JUMP_SECONDS)
                runs = [run async for run in service.list_workflows()]
                return all(run.duration is not None for run in runs)

            await until(are_finished, "all runs finish")
            results = (service.get_workflow(id).result() for id in self.worlds)
            outcomes = await asyncio.gather(*results, return_exceptions=True)
        self._inspect()
        return dict(zip(self.worlds, outcomes, strict=True))

    @property
    def _journal(self) -> Path:
        return self._folder / str(self._kills) / "journal.db"

    def _service(self) -> CoordinationService:
        self._journal.parent.mkdir(exist_ok=True)
        service = CoordinationService({}, journal=self._journal, workflows=[self._workflow])
        # A suspended run would wake at the real time, which the simulation does not advance.
        service._workflows.settings["run_idle_seconds"] = 3600
        return service

    async def _live(self, *, is_first: bool) -> None:
        """Let random events happen in a new service, and then close or kill it."""
        service, self._held = self._service(), []
        await service.start()
        # `skip_time` would wait for the steps, but a timeout must be able to overtake them.
        runs = service._workflows.runs
        runs.skip_time(self._skipped * 10**6)
        try:
            if is_first:
                await asyncio.gather(
                    *(service.start_workflow(self._workflow, id=id) for id in self.worlds)
                )
            else:
                await until(lambda: self._held or _is_idle(service), "the runs resume")
            for _ in range(self.chance.randrange(1, 12)):
                await asyncio.sleep(_PAUSE_SECONDS)
                self._release_some()
                if self.chance.random() < 0.2:
                    self._skipped += JUMP_SECONDS
                    runs.skip_time(JUMP_SECONDS * 10**6)
            if self._kills < _KILLS_MAX and self.chance.random() < 0.4:
                # The steps that were released act before the kill.
                await asyncio.sleep(self.chance.choice((0, _PAUSE_SECONDS)))
                self._kill()
        finally:
            await service.close(timeout=0)

    def _release_some(self) -> None:
        assert self._held is not None
        held, self._held = self._held, []
        self.chance.shuffle(held)
        for turn in held:
            if self.chance.random() < 0.4:
                self._held.append(turn)
            elif not turn.done():
                turn.set_result(None)

    def _kill(self) -> None:
        """Continue with the journal as it is now. This blocks the loop, so no step acts."""
        reader = _engine.JournalReader(str(self._journal), False)
        self._kills += 1
        self._journal.parent.mkdir()
        try:
            reader.backup(str(self._journal))
        finally:
            reader.close()
        _engine.revive_journal(str(self._journal))

    # ---- checks --------------------------------------------------------------------------------

    def _inspect(self) -> None:
        """Check each history after a process has ended, and note which code it belongs to."""
        reader = _engine.JournalReader(str(self._journal), False)
        try:
            for run in reader.list_runs({"limit": len(self.worlds)}):
                world = self.worlds[run["id"]]
                if not world.is_finished:
                    self._inspect_run(run, world, _engine.RunHistory(reader.read_run(run["id"])))
        finally:
            reader.close()

    def _inspect_run(self, run: dict[str, Any], world: World, history: _engine.RunHistory) -> None:
        id, calls = run["id"], history.calls()
        keys = [(f"{id}/{call.path}", call.is_compensation) for call in calls]
        assert len(set(keys)) == len(keys), f"{id}: a call was started twice"
        assert world.repeated == [], f"{id}: a recorded call was executed again"
        outcomes = [call.outcome() for call in calls]
        world.ended = {key for key, it in zip(keys, outcomes, strict=True) if it is not None}
        abandoned = sum("stopped" in (outcome or ()) for outcome in outcomes)
        progress = len(calls), len(history.events()), abandoned
        is_parked, world.is_finished = run["state"] == "parked", run["completed_at"] is not None
        if is_parked and not world.was_parked:
            assert world.deployed is not world.code, f"{id}: unchanged code: {run['message']}"
            self.misfits += 1
        # A process that closes while it catches up records its events and the calls that it has
        # stopped, but not yet a new state. The later replays check that this code has matched.
        has_caught_up = world.was_parked and progress[1:] > world.progress[1:]
        if is_parked and has_caught_up:
            assert progress[0] == world.progress[0], f"{id}: a parked run has made a call"
            world.code = world.deployed
        elif is_parked:
            assert progress == world.progress, f"{id}: code that does not match has made a call"
        elif progress != world.progress or world.is_finished:
            world.code = world.deployed
        world.progress, world.was_parked = progress, is_parked


async def _is_idle(service: CoordinationService) -> bool:
    workflows = service._workflows
    is_idle, _ = await workflows.call(workflows.runs.at_rest)
    return bool(is_idle)
