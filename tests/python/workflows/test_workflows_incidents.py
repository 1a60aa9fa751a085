"""A run and its reruns together have the effects that a single run could have had."""

import ast
import asyncio
import logging
import re
from collections import Counter

import pytest

import suite
from oracles.generated_incidents import INCIDENTS, Incident, child, generated, walk
from unanimity import InvalidRequest, Permanent, durable
from unanimity._workflows.client import reruns
from unanimity.testing import memory_service, skip_time
from workflow_journals import no_search_for_credentials as no_search_for_credentials

pytestmark = pytest.mark.usefixtures("no_search_for_credentials")

BATCH, ROUNDS_MAX = 20, 12


@pytest.fixture(autouse=True)
def without_logs(monkeypatch):
    # Each poll visits all runs of the batch.
    monkeypatch.setattr("unanimity.testing._clock._POLL_SECONDS", 0.02)
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


class Operator:
    """Reruns one incident, and gives the first answer of each stop unless it risks an effect."""

    def __init__(self, incident, run):
        self.incident, self.run, self.answers, self.questions = incident, run, {}, []
        self.end = self.problem = None
        self.has_allowed_change = False

    def answer(self, message):
        if "cleaned up after the error" in message or "old random values" in message:
            return self.reassure(message)
        self.questions.append(message)
        if not (offer := re.search(r"(keep|allow)=(\[.*?\])", message)):
            assert "generated id" in message and "from_step=" in message
            return False
        option, names = offer.groups()
        self.answers.setdefault(option, []).extend(ast.literal_eval(names))
        self.has_allowed_change |= option == "allow"
        is_true = option == "keep" and self.incident.displaced.isdisjoint(ast.literal_eval(names))
        return is_true or names == "['change_added']"

    def reassure(self, message):
        """Say what no history shows: no cleanup undoes a step, and each id is for one call."""
        incident, names = self.incident, ast.literal_eval(re.search(r"allow=(\[.*?\])", message)[1])
        nodes = incident.nodes.values()
        if "cleaned up" in message:
            has_effect = incident.effects() or any(it.kind in ("receive", "child") for it in nodes)
            failed = [it for it in nodes if it.fault and it.step in incident.executed]
            is_in_doubt = any(it.kind != "read" and it.fault != "rejected" for it in failed)
            assert names == ["clean_up"] and (has_effect or is_in_doubt), self
        else:
            assert all(it.startswith(("reserve", "child")) for it in names), self
            assert incident.undone and any(it.flag and it.step for it in nodes), self
        self.answers.setdefault("allow", []).extend(names)
        return True

    async def rerun(self):
        self.before = self.incident.effects()
        for _ in range(4):
            try:
                self.run = await self.run.rerun(**self.answers)
                return
            except InvalidRequest as question:
                if not self.answer(str(question)):
                    self.end = "stopped"
                    return
        raise AssertionError(f"the answers do not start the rerun: {self}")

    async def judge(self):
        incident, effects = self.incident, self.incident.effects()
        try:
            await self.run.result(30)
            self.end = "ok"
        except durable.StepFailed as stop:
            # Each child has its own effects to reach, and an allowed step does not wait.
            has_child = any(it.kind == "child" for _, it in walk(incident.program))
            if effects != self.before and not (has_child or self.has_allowed_change):
                self.problem = "a stop has changed something"
            self.end = None if self.answer(str(stop)) else "stopped"
        except (ValueError, Permanent):
            self.questions.append("it has failed again")
            self.end = "failed"
        except asyncio.TimeoutError:
            self.problem = "it does not finish"
        if effects[0] or max(effects.values(), default=0) > 1:
            self.problem = "an effect was repeated, or a stop was caught"
        elif self.end in ("ok", "failed") and not incident.is_possible(self.end):
            self.problem = "no single run has these effects"

    def __repr__(self):
        it = self.incident
        parts = (it.before, it.program, dict(it.effects()), it.executed, *self.questions[:3])
        return "\n  ".join([f"{it.seed}, {it.edit}, {self.end}: {self.problem}", *map(str, parts)])


async def operate(seeds):
    async with memory_service(workflows=[generated, child]) as service:
        all_ = [Operator(Incident(it), await service.start_workflow(generated, it)) for it in seeds]
        await skip_time(service, 20_000)
        for it in all_:
            assert it.incident.is_possible("failed"), f"the reference rejects {it.incident.seed}"
            it.incident.fix()
        for _ in range(ROUNDS_MAX):
            if not (left := [it for it in all_ if not (it.end or it.problem)]):
                break
            await asyncio.gather(*(it.rerun() for it in left))
            await skip_time(service, 20_000)
            await asyncio.gather(*(it.judge() for it in left if not it.end))
        for it in left:
            it.problem = it.problem or (None if it.end else "the answers do not help")
    INCIDENTS.clear()
    return all_


@pytest.mark.parametrize("part", range(suite.sized(gate=1, long=1, release=10)))
async def test_a_run_and_its_reruns_have_the_effects_of_one_run(part):
    size, counts = suite.sized(gate=20, long=500, release=2_000), Counter()
    first = suite.seed() + part * size
    for start in suite.budgeted(range(first, first + size, BATCH), 120):
        for it in await operate(range(start, start + BATCH)):
            assert it.problem is None, it
            counts[it.end] += 1
            if it.incident.edit in ("repair", "add a read"):
                counts["asked" if it.questions else "unasked"] += 1
    print(dict(counts))
    assert counts["unasked"] >= 4 * counts["asked"]


@pytest.mark.parametrize(
    ("fate", "flaw"),
    [
        (None, {"is_required": False, "is_handled": False}),
        ("repeated", {"fate": "rejected"}),
        ("compensated", {"fate": "repeated", "is_chosen": True}),
    ],
    ids=["effects need not be reached", "a key is dropped", "a compensated key is kept"],
)
async def test_a_planted_fault_is_detected(monkeypatch, fate, flaw):
    def faulty(*arguments, plan_rerun=reruns.plan_rerun):
        plan = plan_rerun(*arguments)
        plan["calls"] = [it | flaw if fate in (None, it["fate"]) else it for it in plan["calls"]]
        return plan

    monkeypatch.setattr(reruns, "plan_rerun", faulty)
    for start in range(0, 200, 2):
        if any("effect" in str(it.problem) for it in await operate(range(start, start + 2))):
            return
    pytest.fail("the fault was not detected")


async def test_incidents_that_have_found_faults():
    # 617: the start of a failed child with a handle follows a compensated step.
    # 3036: the fix edits a child whose error led to a fallback.
    # 13312: the fix removes the call that led to a fallback, so `keep` is the wrong answer.
    assert not [it for it in await operate([617, 3036, 13312]) if it.problem]


@pytest.mark.xfail(
    strict=True,
    raises=pytest.RaisesExc(AssertionError, match="a stop has changed something"),
    reason="a call that a sibling's error cancelled counts as timed out",
)
async def test_a_stop_changes_nothing_after_a_cancelled_branch(monkeypatch):
    # One branch fails and cancels call 3. Another makes its first change after a timer.
    def incident(seed, generate=Incident):
        made = generate(seed)
        made.nodes[3].fault = "slow"
        return made

    monkeypatch.setitem(globals(), "Incident", incident)
    (operator,) = await operate([19_433])
    assert operator.problem is None


@pytest.mark.xfail(
    strict=True,
    raises=pytest.RaisesExc(AssertionError, match="a stop has changed something"),
    reason="`keep` gives a failed call's key to another task if that calls the step first",
)
async def test_a_stop_changes_nothing_after_a_branch_has_overtaken_the_failed_call():
    # The fix adds a change before the failed call, so another branch reaches that step first.
    (operator,) = await operate([935_826])
    assert operator.problem is None
