"""Defining unchanged code again, as a notebook does, changes no run."""

import importlib
import sys
import warnings
from types import ModuleType

import pytest

from suite_rules import integration_if
from unanimity import CoordinationService
from waiting import until

CLASSES = """
import dataclasses, enum, typing, pydantic

class Tier(enum.Enum):
    GOLD = "gold"

class Pair(typing.NamedTuple):
    left: int

class Model(pydantic.BaseModel):
    tier: Tier

@dataclasses.dataclass
class Receipt:
    tier: Tier
    parts: list[Pair]
    model: Model

class Declined(Exception):
    pass

def receipt():
    return Receipt(Tier.GOLD, [Pair(1)], Model(tier=Tier.GOLD))
"""
STEPS = """
from unanimity import durable

@durable.step
async def charge(given: Receipt) -> Receipt:
    return receipt()

@durable.step
async def untyped():
    return receipt()

@durable.step(permanent=Declined)
async def decline() -> None:
    raise Declined("no")
"""
WORKFLOW = """
@durable.workflow
async def order(given: Receipt) -> list[bool]:
    checks = [given == receipt()]
    for _ in range(2):
        checks += [await charge(receipt()) == receipt(), await untyped() == receipt()]
        try:
            await decline()
        except Declined:
            checks.append(True)
        checks.append(await durable.receive("paid", Receipt) == receipt())
    return checks
"""
IMPORT = "from shop_classes import *\n"


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)

    def load(name, source):
        (tmp_path / f"{name}.py").write_text(source)
        importlib.invalidate_caches()
        return importlib.import_module(name)

    yield load
    for name in ("shop", "shop_classes"):
        sys.modules.pop(name, None)


def autoreload(module: ModuleType) -> None:
    from IPython.extensions.autoreload import superreload

    superreload(module, importlib.reload, {})


RELOADS = {
    "class cell": lambda shop: exec(CLASSES, vars(shop)),
    "step cell": lambda shop: exec(STEPS, vars(shop)),
    "all cells": lambda shop: exec(CLASSES + STEPS + WORKFLOW, vars(shop)),
    "module": importlib.reload,
    "autoreload": autoreload,
    "imported classes": lambda shop: importlib.reload(sys.modules["shop_classes"]),
    "imported again": lambda shop: (
        importlib.reload(sys.modules["shop_classes"]),
        exec(IMPORT, vars(shop)),
    ),
}


@pytest.mark.parametrize("is_replayed", [False, True], ids=["live", "replayed"])
@pytest.mark.parametrize("how", [integration_if("autoreload" in it, it) for it in RELOADS])
async def test_a_reload_changes_no_run(how, is_replayed, load, tmp_path):
    if how.startswith("imported"):
        # `receipt` must use the classes that the workflow sees.
        load("shop_classes", CLASSES)
        shop = load("shop", IMPORT + CLASSES[CLASSES.index("def receipt") :] + STEPS + WORKFLOW)
    else:
        shop = load("shop", CLASSES + STEPS + WORKFLOW)

    def new_service():
        return CoordinationService({}, journal=tmp_path / "journal.db", workflows=[shop.order])

    async def has_state(run, *states):
        return (await run.describe()).state in states

    async def finish(run):
        for _ in range(2):
            await run.send("paid", shop.receipt())
        await until(lambda: has_state(run, "completed", "parked", "failed"))
        assert await has_state(run, "completed"), (await run.describe()).message
        assert await run.result() == [True] * 9

    async with new_service() as service:
        run = await service.start_workflow(shop.order, shop.receipt(), id="open")
        await until(lambda: has_state(run, "waiting", "parked", "failed"))
        if not is_replayed:
            RELOADS[how](shop)
            await finish(run)
            await finish(await service.start_workflow(shop.order, shop.receipt()))
    if is_replayed:
        RELOADS[how](shop)
        async with new_service() as service:
            await finish(service.get_workflow("open"))


HOLDER = """
@durable.workflow
async def order(given: Receipt) -> list[bool]:
    held = [given, await charge(given), await untyped()]
    await durable.receive("paid")
    return [it == receipt() and it.tier is Tier.GOLD and isinstance(it, Receipt) for it in held]

@durable.workflow
async def unrecorded() -> list[bool]:
    tier = Tier.GOLD
    await durable.receive("paid")
    return [tier is Tier.GOLD] * 3
"""


@pytest.mark.parametrize("name", ["order", "unrecorded"])
@pytest.mark.parametrize(
    "how", ["class cell", "module", pytest.param("autoreload", marks=pytest.mark.integration)]
)
async def test_values_from_before_a_reload_equal_those_after_it(how, name, load):
    shop = load("shop", CLASSES + STEPS + HOLDER)
    workflow, arguments = getattr(shop, name), [shop.receipt()] * (name == "order")

    async def is_waiting():
        return (await run.describe()).state == "waiting"

    async with CoordinationService({}, journal="memory:", workflows=[workflow]) as service:
        run = await service.start_workflow(workflow, *arguments)
        await until(is_waiting)
        RELOADS[how](shop)
        await run.send("paid", None)
        assert await run.result() == [True] * 3


async def test_a_class_with_other_fields_is_another_class(load):
    shop = load("shop", CLASSES + STEPS + WORKFLOW)
    async with CoordinationService({}, journal="memory:", workflows=[shop.order]) as service:
        exec(
            CLASSES.replace("    model: Model\n", "    model: Model\n    tax: int = 0\n"),
            vars(shop),
        )
        with pytest.raises(Exception, match="cannot be recorded"):
            await service.start_workflow(shop.order, shop.receipt())


@pytest.mark.parametrize(
    ("edit", "journal", "count"), [("2", "a.db", 0), ("3", "b.db", 0), ("3", "a.db", 1)]
)
async def test_a_second_service_with_other_code_names_the_first(
    edit, journal, count, load, tmp_path
):
    shop = load("shop", CLASSES + STEPS + WORKFLOW)
    first = CoordinationService({}, journal=tmp_path / "a.db", workflows=[shop.order])
    line = sys._getframe().f_lineno - 1
    exec(STEPS + WORKFLOW.replace("range(2)", f"range({edit})"), vars(shop))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        async with (
            first,
            CoordinationService({}, journal=tmp_path / journal, workflows=[shop.order]),
        ):
            pass
    assert [f"{__file__}:{line}" in str(it.message) for it in caught] == [True] * count
