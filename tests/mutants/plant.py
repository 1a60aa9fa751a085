"""Plants a seeded sample of mutants in this checkout, and lists them in `mutants.json`.

cargo-mutants and Cosmic Ray generate them. Each is placed behind a switch, so that one build has
them all: `MUTANT=7,9` enables two, and `MUTANTS_REACHED=FILE` logs the tests that reach a switch.
"""

from __future__ import annotations

import ast
import json
import random
import subprocess
import sys
from collections import defaultdict
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from textwrap import indent

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.plugins import get_operator

HERE = Path(__file__).parent
PYTHON_FOLDERS = ("_coordination/transactions", "_backends/locks", "_workflows/worker")
COMPARISONS = ("Eq_NotEq", "NotEq_Eq", "Is_IsNot", "IsNot_Is", "Lt_LtE", "Gt_GtE", "GtE_Gt")
# The others mostly raise TypeError, or change a timeout.
OPERATORS = (
    *("AddNot", "ReplaceUnaryOperator_Delete_Not", "ReplaceAndWithOr", "ReplaceOrWithAnd"),
    *("ReplaceTrueWithFalse", "ReplaceFalseWithTrue", "ZeroIterationForLoop"),
    *("ReplaceBreakWithContinue", "ReplaceContinueWithBreak"),
    *("ReplaceBinaryOperator_Add_Sub", "ReplaceBinaryOperator_Sub_Add"),
    *(f"ReplaceComparisonOperator_{it}" for it in COMPARISONS),
)


@dataclass
class Mutant:
    """A replacement for the characters of a file from `start` to `end`."""

    name: str
    path: Path
    start: int
    end: int
    text: str

    def overlaps(self, other):
        return self.path == other.path and self.start < other.end and other.start < self.end


def offset(source, line, column=1):
    return sum(len(it) + 1 for it in source.split("\n")[: line - 1]) + column - 1


def rust_mutants(generator):
    """Yield mutated function bodies in random order."""
    command = ["cargo", "mutants", "--list", "--json", "-p", "unanimity-core"]
    listed = json.loads(subprocess.check_output([*command, "-f", "**/src/protocol/**"]))
    generator.shuffle(listed)
    sources = {it["file"]: Path(it["file"]).read_text() for it in listed}
    for one in filter(lambda it: it["function"], listed):
        source = sources[one["file"]]
        function = one["function"]["span"]
        body = source.index("{\n", source.index("fn ", offset(source, **function["start"])))
        end = offset(source, **function["end"])
        before = source[body : offset(source, **one["span"]["start"])]
        after = source[offset(source, **one["span"]["end"]) : end]
        yield Mutant(one["name"], Path(one["file"]), body, end, before + one["replacement"] + after)


def python_mutants(generator):
    """Yield mutated statements of functions in random order."""
    listed = []
    for folder in PYTHON_FOLDERS:
        for path in sorted(Path("python/unanimity", folder).glob("*.py")):
            nodes = list(ast_nodes(get_ast(path.read_text())))
            for name in OPERATORS:
                operator = get_operator(f"core/{name}")()
                spans = [it for node in nodes for it in operator.mutation_positions(node)]
                listed += [(path, operator, at, it[0][0]) for at, it in enumerate(spans)]
    generator.shuffle(listed)
    for path, operator, occurrence, line in listed:
        source = path.read_text()
        mutated = mutate_code(source, operator, occurrence)
        if (statement := statement_at(source, line)) is not None:
            start = offset(source, statement.lineno)
            end = offset(source, statement.end_lineno + 1)
            text = mutated[start : end + len(mutated) - len(source)]
            shown = mutated.splitlines()[line - 1].strip()
            name = f"{path}:{line}: {type(operator).__name__}: {shown}"
            if text != source[start:end] and is_valid(mutated):
                yield Mutant(name, path, start, end, text)


def is_valid(source):
    try:
        ast.parse(source)
    except SyntaxError:
        return False
    return True


def statement_at(source, line):
    """Return the innermost statement of a function that has this line."""
    functions = (ast.FunctionDef, ast.AsyncFunctionDef)
    around = [
        it
        for it in ast.walk(ast.parse(source))
        if isinstance(it, ast.stmt) and it.lineno <= line <= it.end_lineno
        if not source[offset(source, it.lineno) :].lstrip().startswith("elif ")
    ]
    is_in_body = any(isinstance(it, functions) for it in around)
    return around[-1] if is_in_body and not isinstance(around[-1], functions) else None


def separate(mutants):
    chosen = []
    for mutant in mutants:
        if not any(map(mutant.overlaps, chosen)):
            chosen.append(mutant)
            yield mutant


def switched(number, mutant, original):
    if mutant.path.suffix == ".rs":
        return f"{{ if crate::is_mutant({number}) {mutant.text} else {original} }}"
    margin = original[: len(original) - len(original.lstrip())]
    switch = f'__import__("unanimity._switch")._switch.is_mutant({number})'
    return f"{margin}if {switch}:\n{indent(mutant.text, ' ')}{margin}else:\n{indent(original, ' ')}"


def plant(mutants):
    """Restore the sources, and plant the mutants. Returns the range of lines of each."""
    subprocess.run(
        ["git", "checkout", "-q", "crates/unanimity-core/src", "python/unanimity"], check=True
    )
    by_path = defaultdict(list)
    for number, mutant in sorted(enumerate(mutants), key=lambda it: it[1].start):
        by_path[mutant.path].append(number)
    lines = {}
    for path, numbers in by_path.items():
        source = path.read_text()
        planted = ""
        copied = 0
        for number in numbers:
            mutant = mutants[number]
            planted += source[copied : mutant.start]
            first = planted.count("\n") + 1
            planted += switched(number, mutant, source[mutant.start : mutant.end])
            lines[number] = range(first, planted.count("\n") + 2)
            copied = mutant.end
        path.write_text(planted + source[copied:])
    root = Path("crates/unanimity-core/src/lib.rs")
    root.write_text(
        "#![allow(warnings)]\n" + root.read_text() + (HERE / "switch.rs.in").read_text()
    )
    Path("python/unanimity/_switch.py").write_text((HERE / "switch.py").read_text())
    return lines


def viable(mutants):
    """Return the mutants that compile."""
    while True:
        lines = plant(mutants)
        command = ["cargo", "check", "-q", "-p", "unanimity-core", "--message-format=short"]
        checked = subprocess.run(command, capture_output=True, text=True)
        if checked.returncode == 0:
            return mutants
        remaining = [
            mutant
            for number, mutant in enumerate(mutants)
            if not any(f"{mutant.path}:{it}:" in checked.stderr for it in lines[number])
        ]
        assert remaining != mutants, checked.stderr
        mutants = remaining


def main(seed, count):
    if subprocess.run(["git", "diff", "--quiet"]).returncode:
        sys.exit("this checkout has changes, which would be lost; use `make mutants`")
    in_python = list(islice(separate(python_mutants(random.Random(seed))), count))
    in_rust = list(islice(separate(rust_mutants(random.Random(seed))), 2 * count + 10))
    pairs = zip(viable(in_rust)[:count], in_python, strict=True)
    mutants = [it for pair in pairs for it in pair]
    plant(mutants)
    Path("mutants.json").write_text(json.dumps([it.name for it in mutants], indent=0))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
