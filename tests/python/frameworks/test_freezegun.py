"""freezegun replaces `date` and `datetime` in every module, including those imported meanwhile."""

import subprocess
import sys

import pytest

from waiting import PATIENCE

PROGRAM = """
import dataclasses, datetime, sys, freezegun

REAL = [datetime.date(2019, 5, 6), datetime.datetime(2019, 5, 6, 7, tzinfo=datetime.timezone.utc)]

def check():
    from unanimity import durable, sync

    @durable.step
    def echo(value):
        return value

    @durable.workflow
    async def job(value):
        return await echo(value)

    keys = sync.MemoryStore()
    with sync.CoordinationService({"keys": keys}, journal="memory:", workflows=[job]) as service:
        for day in [*REAL, datetime.date.today(), datetime.datetime.now()]:
            for value in (day, [day], {day}, {day: 1}, Invoice(day)):
                found = service.start_workflow(job, value).result()
                assert (found, type(found)) == (value, type(value)), (found, value)
            with service.transaction() as tx:
                tx.on(keys).put("day", day)
            assert keys.get("day") == day

@dataclasses.dataclass
class Invoice:
    due: object

if sys.argv[1] == "before":
    check()
with freezegun.freeze_time("2020-01-01", real_asyncio=True):
    check()
check()
"""


@pytest.mark.parametrize("first_use", ["before", "during"])
def test_dates_are_recorded_during_and_after_a_freeze(first_use, tmp_path):
    (tmp_path / "main.py").write_text(PROGRAM)
    subprocess.run([sys.executable, tmp_path / "main.py", first_use], check=True, timeout=PATIENCE)
