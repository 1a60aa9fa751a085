"""`check-workflows` finds the open sagas and eventual changes that new code cannot finish."""

import asyncio
import json

import pytest

from operating.cli_journals import run
from unanimity import CoordinationRequest, CoordinationService, CoordinationType
from waiting import until

SHOP = """
import asyncio
from unanimity import CoordinationService, Participant

travel = Participant("travel")

@travel.operation("hold")
async def hold(request): ...

hold.compensation(lambda request: None)

@travel.operation("charge")
async def charge(request):
    await asyncio.Event().wait()

charge.compensation(lambda request: None)

@travel.operation("mail")
async def mail(request): ...

service = CoordinationService({"travel": travel}, journal="shop.db")
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A journal in which a saga and an eventual change have done "hold", and are in "charge"."""
    folder, names = tmp_path_factory.mktemp("shop"), {}
    exec(SHOP.rpartition("service =")[0], names)

    async def leave_open():
        config, stores = {"timeouts": {"drain_seconds": 0}}, {"travel": names["travel"]}
        async with CoordinationService(
            stores, journal=folder / "shop.db", config=config
        ) as service:
            sent = []
            for id, kind in (("saga", "saga_orchestration"), ("change", "eventual_consistency")):
                steps = [
                    {"store": "travel", "type": it, "key": id} for it in ("hold", "charge", "mail")
                ]
                steps[2] |= {"compensation": None} if id == "saga" else {}
                request = CoordinationRequest(id, CoordinationType(kind), ["travel"], steps)
                sent.append(asyncio.create_task(service.coordinate_transaction(request)))

            async def have_held():
                found = await service.history()
                return [bool(it.steps and it.steps[0].completed_at) for it in found] == [True] * 2

            await until(have_held)
        await asyncio.gather(*sent, return_exceptions=True)

    asyncio.run(leave_open())
    return folder


@pytest.mark.parametrize(
    ("old", "new", "options", "misfits"),
    [
        ("", "", (), {}),
        ('"mail"', '"notify"', (), {"saga": "'mail'", "change": "'mail'"}),
        # The change never calls it again, but the saga may compensate it.
        ('"hold"', '"reserve"', (), {"saga": "travel.hold"}),
        ("charge.compensation", "", (), {"saga": "travel.charge"}),
        ('{"travel":', '{"trips":', (), {"saga": "'travel'", "change": "'travel'"}),
        ('{"travel":', '{"trips":', ("--ignore-others",), {}),
    ],
)
def test_only_a_change_that_matters_is_reported(folder, tmp_path, old, new, options, misfits):
    (tmp_path / "shop.py").write_text(SHOP.replace(old, new))
    command = "check-workflows", "shop:service", "--journal", str(folder / "shop.db"), *options
    done = run(*command, "--json", cwd=tmp_path)
    found = json.loads(done.stdout).get("saga_misfits", {})
    assert (done.returncode, found.keys()) == (bool(misfits), misfits.keys()), done.stderr
    assert all(words in found[id] for id, words in misfits.items())
