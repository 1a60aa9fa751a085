"""The rules of the package's layers that import-linter cannot check."""

from __future__ import annotations

import ast
import re
from collections import Counter
from pathlib import Path

from suite import ROOT

PACKAGE = ROOT / "python" / "unanimity"
# The service and its parts. All other modules are add-ons.
SERVICE = (
    "_coordination/",
    "_service/",
    "_governance/service.py",
    "_runtime/",
    "_stores/",
)


def modules(pattern):
    """Parse the modules that contain `pattern`; parsing all of them is slow."""
    for path in sorted(PACKAGE.rglob("*.py")):
        if re.search(pattern, source := path.read_text()):
            yield path.relative_to(PACKAGE).as_posix(), ast.parse(source)


def test_only_entry_points_import_names_from_the_top_of_the_package():
    submodules = {path.name.partition(".")[0] for path in PACKAGE.iterdir()}
    found = [
        f"{name}: {alias.name}"
        for name, tree in modules(r"from (\.+|unanimity) import (?!_engine\n)")
        if not name.startswith(("sync/", "cli/", "contrib/", "testing/"))
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom)
        if (node.level, node.module) in ((len(Path(name).parts), None), (0, "unanimity"))
        for alias in node.names
        if alias.name not in submodules
    ]
    assert found == []


def test_add_ons_use_no_private_member_of_a_service_or_transaction():
    # A blocking service has these, and they are not members of the service behind it.
    of_wrapper = ("_async", "_wait_for")
    found = [
        f"{name}:{node.lineno}: {node.attr}"
        for name, tree in modules(r"(service(\(\))?|tx|_async)[\s)]*\._")
        if not name.startswith(SERVICE)
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute) and re.match("_[a-z]", node.attr)
        if re.search(r"(service(\(\))?|\btx|\._tx)(\._async)?$", ast.unparse(node.value))
        if node.attr not in of_wrapper
    ]
    assert found == []


def test_the_folders_stay_small():
    assert len([*PACKAGE.glob("_*/__init__.py")]) <= 14
    sizes = Counter(
        path.parent
        for root in ("python", "src", *ROOT.glob("crates/*/src"), "tests/python/support")
        for path in (ROOT / root).rglob("*")
        if path.suffix in (".py", ".rs") and not path.stem.endswith("_test")
        if path.stem not in ("__init__", "mod")
    )
    # The command line has a module for each command.
    assert [folder for folder, size in sizes.items() if size > 22] == [PACKAGE / "cli"]


INTROSPECTION = (
    # Frames.
    r"\b(_getframe|_current_frames|currentframe|f_back|f_locals|(tb|cr|gi|ag)_frame)\b",
    r"\b(walk_(stack|tb)|inspect\.stack)\b",
    # Source and bytecode.
    r"\b(getsource|linecache|import ast|from ast import (?!literal_eval\n))",
    r"\b(co_(code|names|consts)|import dis|from dis)\b",
    # The private state of asyncio.
    r"\b(_fut_waiter|_?GatheringFuture|_chain_future|_default_executor|_must_cancel)\b",
    r"\b(_log_destroy_pending|_on_completed_fut|asyncio\.\w+\._[a-z]\w*)\b",
)
# This list may only become shorter. If a guess misses a case, document the limit, or raise an error
# that names the explicit alternative.
MAY_INTROSPECT = [
    "_base/log.py",
    "_base/outages.py",
    "_coordination/transactions/earlier_changes.py",
    "_runtime/bridge.py",
    "_runtime/cleanup.py",
    "_runtime/exits.py",
    "_runtime/gathers.py",
    "_runtime/hooks.py",
    "_values/kinds/objects.py",
    "_values/masking/frame_secrets.py",
    "_values/repeated_errors.py",
    "_values/tracebacks.py",
    "_values/type_hints/declarations.py",
    "_workflows/declarations/cleanup_detection.py",
    "_workflows/declarations/step_queues.py",
    "_workflows/replay/asyncio_patches.py",
    "_workflows/replay/call_sites.py",
    "_workflows/replay/code_fingerprints.py",
    "_workflows/replay/error_policy.py",
    "_workflows/replay/event_loop.py",
    "_workflows/replay/inline_step_fingerprints.py",
    "_workflows/worker/failure_recording.py",
    "_workflows/worker/service_workflows.py",
    "aggregates.py",
    "contrib/_langgraph_parts/attempts.py",
]


def test_only_the_listed_files_inspect_frames_code_or_the_private_state_of_asyncio():
    assert sorted(name for name, _ in modules("|".join(INTROSPECTION))) == MAY_INTROSPECT
