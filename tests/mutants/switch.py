"""The switch of the mutants in Python, which `plant.py` copies into the package."""

import os

_ENABLED = {int(it) for it in os.environ.get("MUTANT", "").split(",") if it}
_LOG = os.environ.get("MUTANTS_REACHED")
_logged = set()


def is_mutant(number):
    if _LOG:
        line = f"{number} python {os.environ.get('PYTEST_CURRENT_TEST', '')}\n"
        if line not in _logged:
            _logged.add(line)
            file = os.open(_LOG, os.O_WRONLY | os.O_APPEND)
            os.write(file, line.encode())
            os.close(file)
    return number in _ENABLED
