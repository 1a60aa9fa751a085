"""Runs the gate's tests against the mutants of `plant.py`, or against the given numbers.

A first run without a mutant finds the tests that pass and reach each switch. Each mutant then gets
a few likely tests. The remaining mutants share one run of all tests that reach them, and a failure
is bisected. A test must fail twice with a mutant, and pass without it. One mutant can hide another.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryFile

REACHED = Path("reached.txt").resolve()
FAILED = Path("failed.txt")
LIKELY_TESTS = 8
TESTS_PER_RUN = 60
NEXTEST = ["cargo", "nextest", "run", "--workspace", "--exclude=unanimity-python", "--all-features"]
NEXTEST += ["--profile=mutants"]
PYTEST = ["target/venv/bin/pytest", "-q", "-rfE", "--tb=no", "--timeout=60"]
# A mutant can hang a test's teardown. Both runners stop their servers after an interrupt.
LIMITED = ["timeout", "--signal=INT", "--kill-after=20"]
UNTIL_FAILURE = {
    "rust": [*NEXTEST, "--test-threads=1", "--fail-fast", "--", "--exact"],
    "python": [*PYTEST, "-x"],
}
FAILURE = re.compile(
    r"^(?:FAILED|ERROR) (tests/.*?::.*?)(?: - .*)?$"
    r"|^ *(?:FAIL|SIGABRT|SIGSEGV|SIGKILL|TIMEOUT) \[.* (\S+)$",
    re.MULTILINE,
)


def failures(command, **variables):
    """Return the tests that have failed, or None if the runner has failed without naming one."""
    # Unlike a pipe, a file does not wait for the processes that a test leaves behind.
    with TemporaryFile("w+", errors="replace") as output:
        code = subprocess.call(command, stdout=output, stderr=output, env=os.environ | variables)
        output.seek(0)
        found = ["".join(it) for it in FAILURE.findall(output.read())]
    return None if code and not found else found


def run(language, tests, mutants):
    command = [*LIMITED, str(90 + 5 * len(tests)), *UNTIL_FAILURE[language], *tests]
    return failures(command, MUTANT=",".join(map(str, mutants)))


def reached_mutants():
    """Return the mutants by language and test. The result of an earlier call is reused."""
    if not FAILED.exists():
        REACHED.write_text("")
        failed = []
        for command in ([*NEXTEST, "--no-fail-fast"], [*PYTEST, "--jobs=4"]):
            if (found := failures(command, MUTANTS_REACHED=str(REACHED))) is None:
                sys.exit(f"this command cannot run the tests: {' '.join(command)}")
            failed += found
        FAILED.write_text("\n".join(failed))
    failed = {"", *FAILED.read_text().splitlines()}
    print("left out, because they fail without a mutant:", *sorted(failed), file=sys.stderr)
    reached = {it: defaultdict(set) for it in UNTIL_FAILURE}
    for line in REACHED.read_text().splitlines():
        number, language, test = re.sub(r" \((setup|call|teardown)\)$", "", line).split(" ", 2)
        if test not in failed and (language == "rust" or test.startswith("tests/")):
            reached[language][test].add(int(number))
    return reached


class Search:
    """Runs the tests of one language, and removes the mutants that they detect from `alive`."""

    def __init__(self, language, reached, alive):
        self.language = language
        self.reached = reached
        self.alive = alive

    def try_likely(self, number):
        """Try the tests whose names share the most words with a mutant's."""
        words = {it[:5] for it in re.findall("[a-z]{4,}", self.alive[number].lower())}
        tests = {it.split("[")[0]: it for it, mutants in self.reached.items() if number in mutants}
        ranked = sorted(tests.values(), key=lambda it: (-sum(w in it for w in words), it))
        self.try_tests(sorted(ranked[:LIKELY_TESTS]), {number})

    def try_tests(self, tests, mutants):
        mutants = mutants & set(self.alive)
        tests = [it for it in tests if self.reached[it] & mutants]
        if not tests or (found := run(self.language, tests, mutants)) == []:
            return
        failed = found[0] if found else None
        if failed not in tests and len(tests) > 1:
            self.try_tests(tests[: len(tests) // 2], mutants)
            self.try_tests(tests[len(tests) // 2 :], mutants)
            return
        failed = failed if failed in tests else tests[0]
        # Another thread may have detected the cause in the meantime.
        if self.reached[failed] & mutants <= set(self.alive) and not self.bisect(failed, mutants):
            tests.remove(failed)
        self.try_tests(tests, mutants)

    def bisect(self, test, mutants):
        """Find a mutant that is enough for a test to fail. Returns whether there is one."""
        suspects = sorted(self.reached[test] & mutants)
        while len(suspects) > 1:
            half = len(suspects) // 2
            suspects = suspects[:half] if self.fails(test, suspects[:half]) else suspects[half:]
        if not self.fails(test, suspects) or self.fails(test, []):
            print(f"no single mutant explains the failure of {test}", file=sys.stderr)
            return False
        if name := self.alive.pop(suspects[0], None):
            print(f"{suspects[0]} {name}\n    detected: {test}", flush=True)
        return True

    def fails(self, test, mutants):
        return run(self.language, [test], mutants) != []

    def try_all(self, pool):
        list(pool.map(self.try_likely, list(self.alive)))
        alive = set(self.alive)
        tests = sorted(it for it, mutants in self.reached.items() if mutants & alive)
        runs = [tests[at : at + TESTS_PER_RUN] for at in range(0, len(tests), TESTS_PER_RUN)]
        for count, _ in enumerate(pool.map(lambda it: self.try_tests(it, alive), runs), 1):
            print(f"{self.language}: {count} of {len(runs)}", file=sys.stderr)


def main(*numbers):
    names = json.loads(Path("mutants.json").read_text())
    alive = {it: names[it] for it in numbers or range(len(names))}
    count = len(alive)
    # A detected mutant often makes its test wait for a timeout.
    with ThreadPoolExecutor(2 * os.cpu_count()) as pool:
        for language, reached in reached_mutants().items():
            Search(language, reached, alive).try_all(pool)
    for number, name in alive.items():
        print(f"{number} {name}\n    survived")
    print(f"{count - len(alive)} of {count} mutants were detected")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
