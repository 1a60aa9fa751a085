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
    # The modules of the command line are public paths.
    assert [folder for folder, size in sizes.items() if size > 22] == [PACKAGE / "cli"]
