"""A warning never stands in for a fix: each `RuntimeWarning` is listed with its reason."""

import ast
from collections import Counter
from pathlib import Path

import unanimity

PACKAGE = Path(unanimity.__file__).parent

# A row has the file, the function, and why the result is right. There is a row for each warning.
RIGHT = [
    (
        "_coordination/outcome_lookup.py",
        "check_repeat",
        "A repeated id gets its first result by contract. A store that lacks it is rejected first.",
    ),
    (
        "_coordination/service_locks.py",
        "__del__",
        "The block was never entered, so no code has run under the belief that it held the lock.",
    ),
    (
        "_coordination/transactions/block.py",
        "__del__",
        "The block was never entered, so nothing was submitted, and no success was reported.",
    ),
    (
        "_runtime/overrides.py",
        "check_unused",
        "The original leaves the method undefined, so a port defines it only to do the work that "
        "the engine does. An override of a method that the original implements is an error.",
    ),
    (
        "_service/subclasses.py",
        "check_class",
        "Python calls the subclass's member, as for any override, so none of its code is skipped.",
    ),
    (
        "_workflows/worker/other_services.py",
        "warn_of_other_code",
        "Either version of a workflow may execute a run, as during any rolling deployment.",
    ),
    (
        "_workflows/worker/other_services.py",
        "warn_of_other_code",
        "The lower limit of a queue holds, so neither service's limit is exceeded.",
    ),
    (
        "_service/subclasses.py",
        "check_assignment",
        "The attribute hides a method, as in any Python class. Replacing state is an error.",
    ),
    (
        "_config/reading.py",
        "finish",
        "A section outside `coordination_service` is the application's by contract, and is not "
        "read. Every setting in our own section takes effect.",
    ),
]


def is_warning(node):
    if not isinstance(node, ast.Call):
        return False
    name = ast.unparse(node.func)
    is_direct = name.endswith("warn") and "RuntimeWarning" in ast.unparse(node)
    return is_direct or name == "warn_user"


def warnings_below(node, function=None):
    for child in ast.iter_child_nodes(node):
        is_function = isinstance(child, (ast.FunctionDef, ast.AsyncFunctionDef))
        if is_warning(child) and function != "warn_user":
            yield function
        yield from warnings_below(child, child.name if is_function else function)


def test_every_runtime_warning_is_listed_with_its_reason():
    texts = {it: it.read_text(encoding="utf-8") for it in PACKAGE.rglob("*.py")}
    found = Counter(
        (path.relative_to(PACKAGE).as_posix(), function)
        for path, text in texts.items()
        if "warn" in text
        for function in warnings_below(ast.parse(text))
    )
    assert found == Counter(row[:2] for row in RIGHT)
