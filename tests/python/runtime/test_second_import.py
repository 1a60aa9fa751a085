"""Tools such as coverage remove modules from `sys.modules`, so the package is imported again."""

import subprocess
import sys

import pytest

from waiting import PATIENCE

USE = """
def use():
    import os, unanimity, unanimity.sync as sync
    store = sync.MemoryStore()
    with sync.CoordinationService({"keys": store}, journal="memory:") as service:
        operations = [{"store": "keys", "type": "put", "key": "a", "value": 1}]
        kind = unanimity.CoordinationType.TWO_PHASE_COMMIT
        request = unanimity.CoordinationRequest("one", kind, ["keys"], operations)
        result = service.coordinate_transaction(request)
        assert type(result) is unanimity.CoordinationResult
        assert result.final_state is unanimity.TransactionState.COMMITTED
    try:
        sync.PostgresStore("not an address")
    except unanimity.ConfigError:
        print("used", flush=True)
"""
FORK = """
import os
if not (child := os.fork()):
    use()
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
"""
FORGOTTEN = """
import sys, unittest.mock
with unittest.mock.patch.dict(sys.modules):
    use()
use()
"""
# As under pytest-cov, after our plugin has imported the package.
PARTLY_FORGOTTEN = "import unanimity" + FORGOTTEN
RESTORED = """
import sys, unittest.mock
use()
with unittest.mock.patch.dict(sys.modules):
    for name in [it for it in sys.modules if it.startswith("unanimity")]:
        del sys.modules[name]
    use()
"""


def output_of(program):
    command = [sys.executable, "-c", USE + program]
    return subprocess.check_output(command, text=True, timeout=PATIENCE).split()


@pytest.mark.parametrize(
    "program", [FORGOTTEN, PARTLY_FORGOTTEN, RESTORED], ids=["forgotten", "partly", "restored"]
)
def test_each_import_gets_its_own_classes_and_a_fork_returns(program):
    assert output_of(program + FORK) == ["used"] * 3
