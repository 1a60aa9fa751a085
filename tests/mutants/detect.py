"""Runs the gate's tests against each mutant of `plant.py`, or against the given numbers.

A first run without a mutant finds the tests that pass and come to each switch. Only those are
repeated, until one fails or `MUTANT_SECONDS` have passed, so the score is a lower bound.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryFile

REACHED = Path("reached.txt").resolve()
FAILED = Path("failed.txt")
SECONDS = int(os.environ.get("MUTANT_SECONDS", "300"))
TESTS_MAX = 1_000
NEXTEST = ["cargo", "nextest", "run", "-p", "unanimity", "-p", "unanimity-core", "--all-features"]
PYTEST = ["target/venv/bin/pytest", "-q", "-rfE", "--tb=line", "--timeout=60"]
FAILURE = re.compile(
    r"^(?:FAILED|ERROR) (tests/.*?::.*?)(?: - .*)?$"
    r"|^ *(?:FAIL|SIGABRT|SIGSEGV|TIMEOUT) \[.* (\S+)$",
    re.MULTILINE,
)


def failures(command, seconds=None, **variables):
    """Return the tests that have failed, or None if the time ran out before any did."""
    with TemporaryFile("w+", errors="replace") as output:
        process = subprocess.Popen(
            command, stdout=output, stderr=output, env=os.environ | variables
        )
        is_complete = True
        while process.returncode is None:
            try:
                process.wait(seconds)
            except subprocess.TimeoutExpired:
                # Both runners stop their servers after an interrupt.
                process.send_signal(signal.SIGINT if is_complete else signal.SIGKILL)
                is_complete = False
                before_interrupt = os.fstat(output.fileno()).st_size
        output.seek(0)
        text = output.read(None if is_complete else before_interrupt)
    found = ["".join(it) for it in FAILURE.findall(text)]
    if is_complete and process.returncode and not found:
        print(f"the runner has failed:\n{text[-500:]}", file=sys.stderr)
        return None
    return found if found or is_complete else None


def reaching_tests():
    """Return the tests for each mutant and language. The result of an earlier call is reused."""
    if not FAILED.exists():
        REACHED.write_text("")
        failed = failures([*NEXTEST, "--no-fail-fast"], MUTANTS_REACHED=str(REACHED))
        failed += failures([*PYTEST, "--jobs=4"], MUTANTS_REACHED=str(REACHED))
        FAILED.write_text("\n".join(failed))
    failed = {"", *FAILED.read_text().splitlines()}
    tests = defaultdict(set)
    for line in REACHED.read_text().splitlines():
        number, language, test = re.sub(r" \((setup|call|teardown)\)$", "", line).split(" ", 2)
        if test not in failed and (language == "rust" or test.startswith("tests/")):
            tests[int(number), language].add(test)
    return tests


def verdict(number, name, tests):
    # Tests that share words with the mutant come first, because they are likely to fail.
    words = {it[:5] for it in re.findall("[a-z]{4,}", name.lower())}
    result = "not reached"
    for language in ("rust", "python"):
        chosen = sorted(tests[number, language], key=lambda it: (-sum(w in it for w in words), it))
        if not chosen:
            continue
        command = [*NEXTEST, "--max-fail=1:immediate", "--", "--exact"]
        if language == "python":
            command = [*PYTEST, "-x"]
        found = failures([*command, *chosen[:TESTS_MAX]], SECONDS, MUTANT=str(number))
        if found and failures([*command, found[0]], SECONDS) == []:
            return f"detected: {found[0]}"
        is_complete = found == [] and len(chosen) <= TESTS_MAX
        result = "survived" if is_complete and result != "undecided" else "undecided"
    return result


def main(*numbers):
    names = json.loads(Path("mutants.json").read_text())
    tests = reaching_tests()

    def report(number):
        result = verdict(number, names[number], tests)
        print(f"{number} {names[number]}\n    {result}", flush=True)
        return result.partition(":")[0]

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        print(dict(Counter(pool.map(report, numbers or range(len(names))))))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
