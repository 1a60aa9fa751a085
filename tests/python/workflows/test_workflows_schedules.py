"""Schedules start one run for each of their times."""

from datetime import datetime, timedelta, timezone
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

from unanimity import InvalidRequest, durable, sync
from unanimity._engine import schedule_id
from unanimity.testing import memory_service, skip_time
from user_code.workflow_log import empty_log as empty_log
from user_code.workflow_log import log, note
from waiting import eventually
from workflow_journals import on_journal as on_journal
from workflow_journals import quick_suspension as quick_suspension
from workflow_journals import short_backoff as short_backoff
from workflow_journals import until_suspended

HOUR = timedelta(hours=1)


@durable.workflow
async def tick(at: datetime, user="ann", seconds=0):
    await note((at, user))
    await durable.sleep(seconds)
    return user


def hours_since(first):
    return [(at - first) / HOUR for at, _ in log]


async def test_a_suspended_schedule_keeps_its_state_across_restarts(on_journal, quick_suspension):
    async with on_journal(workflows=[tick]) as service:
        hourly = await service.schedule(tick, id="hourly", every_seconds=HOUR)
        first = (await hourly.describe()).next_time
        await until_suspended(service, schedule_id("hourly"))
        await skip_time(service, 2.5 * 3600)
        await hourly.pause()
    # The clock of this service is behind that of the first.
    async with on_journal(workflows=[tick]) as service:
        hourly = await service.schedule(tick, "bob", id="hourly", every_seconds=HOUR)
        assert [(it.is_paused, it.next_time) for it in await service.schedules()] == [(True, None)]
        await hourly.resume()
        await skip_time(service, 3.5 * 3600)
        await hourly.pause()
        await skip_time(service, 2 * 3600)
        await hourly.resume()
        await skip_time(service, 3600)
        assert hours_since(first) == [0, 1, 2, 5]
        assert [user for _, user in log] == ["ann", "ann", "bob", "bob"]
        ids = [it.id async for it in service.list_workflows(labels={"schedule": "hourly"})]
        assert sorted(ids) == [f"hourly@{at:%Y-%m-%dT%H:%M:%SZ}" for at, _ in log]
        assert await (await hourly.run_now()).result() == "bob"
        await hourly.delete()
        await skip_time(service, 5 * 3600)
        assert (len(log), await service.schedules()) == (5, [])
        with pytest.raises(InvalidRequest, match="there is no schedule 'hourly'"):
            await hourly.pause()


@pytest.mark.parametrize(
    ("missed", "hours"), [("last", [0, 2, 4]), ("all", [0, 1, 2]), ("none", [0, 3, 6])]
)
async def test_a_time_during_a_slow_run_is_missed(missed, hours):
    async with memory_service(workflows=[tick]) as service:
        await service.schedule(
            tick, seconds=2.3 * 3600, id="slow", every_seconds=3600, missed=missed
        )
        await skip_time(service, 7.5 * 3600)
    assert hours_since(log[0][0]) == hours


@pytest.mark.parametrize(("zone", "hour"), [("Europe/Berlin", 2), ("America/Santiago", 0)])
async def test_a_year_agrees_with_zoneinfo(zone, hour):
    local = ZoneInfo(zone)
    async with memory_service(workflows=[tick]) as service:
        await service.schedule(tick, id="sundays", cron=f"30 {hour} * * SUN", zone=local)
        await skip_time(service, 372 * 86_400)
    times = [at.astimezone(local) for at, _ in log]
    assert {(b.date() - a.date()).days for a, b in pairwise(times)} == {7} and len(times) >= 53
    assert {(it.hour, it.minute, it.fold) for it in times} == {(hour, 30, 0), (hour + 1, 0, 0)}


async def test_a_process_without_the_workflow_leaves_the_time_to_another(on_journal):
    @durable.workflow
    async def other():
        pass

    async with on_journal(workflows=[tick]) as service:
        await service.schedule(tick, id="hourly", every_seconds=3600)
    async with on_journal(workflows=[other]) as service:
        await skip_time(service, 5400)
        assert (await service.schedules())[0].last_run is None
    async with on_journal(workflows=[tick]) as service:
        await skip_time(service, 5400)
        (schedule,) = await service.schedules()
        assert await service.get_workflow(schedule.last_run).result() == "ann"
        assert not schedule.is_running


def test_two_schedules_with_one_pattern_fire_in_real_time(tmp_path):
    fired = set()

    @sync.durable.workflow
    def beat(at: datetime, name):
        sync.durable.call("fire", lambda: fired.add(name))

    with sync.CoordinationService({}, journal=tmp_path / "j.db", workflows=[beat]) as service:
        for name in "ab":
            service.schedule(beat, name, id=name, cron="* * * * * *")
        eventually(lambda: fired == {"a", "b"})
        service.get_schedule("a").pause()
        assert [it.is_paused for it in service.schedules()] == [True, False]


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({}, "exactly one of"),
        ({"cron": "61 * * * *"}, "invalid cron expression '61"),
        ({"cron": "every day"}, "invalid cron expression"),
        ({"cron": "0 0 30 2 *"}, "matches no date"),
        ({"cron": "@daily", "zone": "Berlin"}, "unknown time zone 'Berlin'"),
        ({"cron": "@daily", "zone": timezone(timedelta(hours=2))}, "an IANA name"),
        ({"every_seconds": 0}, "every_seconds must be"),
        ({"every_seconds": 5, "missed": "some"}, "missed must be"),
        ({"every_seconds": 5, "colour": "red"}, "colour"),
    ],
)
async def test_an_invalid_schedule_is_rejected(arguments, words):
    async with memory_service(workflows=[tick]) as service:
        with pytest.raises(InvalidRequest, match=words):
            await service.schedule(tick, id="wrong", **arguments)
        assert await service.schedules() == []
        await service.get_schedule("wrong").delete()


@pytest.mark.parametrize("changes", [[0.25], [100], [100, 0.25, 2], [1]])
@pytest.mark.parametrize(("missed", "hours"), [("all", [0, 1, 2, 3]), ("last", [0, 3])])
async def test_new_times_neither_add_nor_drop_missed_ones(changes, missed, hours):
    @durable.workflow
    async def slow_start(at: datetime):
        await note((at, None))
        if at == first:
            await durable.receive("go")

    async with memory_service(workflows=[slow_start]) as service:
        schedule = await service.schedule(slow_start, id="s", every_seconds=HOUR, missed=missed)
        first = (await schedule.describe()).next_time
        await skip_time(service, 4.6 * 3600)
        for every in changes:
            await service.schedule(slow_start, id="s", every_seconds=every * HOUR, missed=missed)
        await service.send((await schedule.describe()).last_run, "go")
        await skip_time(service, 60)
        assert hours_since(first) == hours
        step = {0.25: 3.75, 1: 4, 2: 5, 100: 103}[changes[-1]]
        assert (await schedule.describe()).next_time == first + step * HOUR
