"""Children with a window, a handle or a chosen id."""

import asyncio

import pytest

from unanimity import InvalidRequest, durable
from unanimity.testing import memory_service, skip_time
from user_code.workflow_log import empty_log as empty_log
from user_code.workflow_log import log, note, reserve
from workflow_journals import next_due, until_suspended
from workflow_journals import on_journal as on_journal
from workflow_journals import quick_suspension as quick_suspension
from workflow_journals import short_backoff as short_backoff


@durable.workflow
async def leaf(name):
    await reserve(name)
    value = await durable.receive("value")
    if value == "fail":
        raise ValueError(name)
    return value


@durable.workflow
async def tree(names, return_exceptions=False):
    try:
        results = await durable.map(
            lambda name: leaf.options(id=name)(name),
            names,
            window=2,
            return_exceptions=return_exceptions,
        )
    except ValueError:
        log.append("caught")
        raise
    return [type(it).__name__ if isinstance(it, Exception) else it for it in results]


async def test_every_kind_of_ending_wakes_the_parent_and_opens_the_window(
    on_journal, quick_suspension
):
    async with on_journal(workflows=[tree, leaf]) as service:
        run = await service.start_workflow(tree, list("abcde"), True, id="tree")
        endings = {
            "b": lambda: service.send("b", "value", "fail"),
            "c": lambda: service.abort_coordination("c", "an operator"),
            "d": service.get_workflow("d").cancel,
            "e": lambda: service.send("e", "value", 5),
        }
        for name, end in endings.items():
            await until_suspended(service, "a", name, "tree")
            assert max([it.id async for it in service.list_workflows(leaf)]) == name
            await end()
        await service.send("a", "value", 1)
        assert await run.result() == [1, "ValueError", "StepFailed", "WorkflowCancelled", 5]
        assert list((await run.describe()).children) == list("abcde")


async def test_the_first_error_is_raised_when_the_others_are_undone():
    async with memory_service(workflows=[tree, leaf]) as service:
        run = await service.start_workflow(tree, list("abc"))
        await next_due(service)
        await service.send("b", "value", "fail")
        with pytest.raises(ValueError, match="b"):
            await run.result()
    assert log[2:] == ["undo b", "undo a", "caught"]


async def test_a_cancellation_through_a_handle_reaches_grandchildren():
    @durable.workflow
    async def root():
        child = await durable.start_child(tree, list("abc"))
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(child.result(), 3600)
        await note("timed out")
        await child.cancel("too slow")
        await child.result()

    async with memory_service(workflows=[root, tree, leaf]) as service:
        run = await service.start_workflow(root)
        await skip_time(service, 4000)
        with pytest.raises(durable.WorkflowCancelled, match="too slow"):
            await run.result()
    assert (log[2], sorted(log[3:])) == ("timed out", ["undo a", "undo b"])


@pytest.mark.parametrize("is_own", [False, True])
async def test_an_id_that_is_in_use_fails_only_the_call(is_own):
    @durable.workflow
    async def root():
        if is_own:
            await durable.start_child(leaf.options(id="a"), "a")
        await (await durable.start_child(leaf.options(id="a"), "a")).result()

    async with memory_service(workflows=[root, leaf]) as service:
        if not is_own:
            await service.start_workflow(leaf, "a", id="a")
        with pytest.raises(InvalidRequest, match="the id 'a' is already in use"):
            await (await service.start_workflow(root)).result()
        assert await service.send("a", "value") is not is_own
