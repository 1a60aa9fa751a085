"""The switch of the mutants in Python, which `plant.py` copies into the package."""

import os

_logged = set()


def is_mutant(number):
    if log := os.environ.get("MUTANTS_REACHED"):
        line = f"{number} python {os.environ.get('PYTEST_CURRENT_TEST', '')}\n"
        if line not in _logged:
            _logged.add(line)
            file = os.open(log, os.O_WRONLY | os.O_APPEND)
            os.write(file, line.encode())
            os.close(file)
    return os.environ.get("MUTANT") == str(number)
