"""Writes the pages of the API reference from the docstrings: `make docs`.

These pages can be read in the repository, without building the site. The sources are parsed
instead of imported, so the result depends neither on the engine nor on installed frameworks.
"""

from __future__ import annotations

import ast
import functools
import inspect
import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from reference import EXTENSION_METHODS, INDEX, PAGES, PARTS, SERVICE, Page

ROOT = Path(__file__).parents[1]
DOCS = ROOT / "docs"

_NOTICE = "<!-- `make docs` writes this page from the docstrings. -->"
_SECTION = re.compile(
    r"^(Args|Attributes|Raises|Returns|Yields|Examples):\n((?:(?: .*)?\n)+)", re.M
)
_HIDDEN = re.compile(r"_|(from_engine|for_service)$")
# These members of `IStorageStore` matter only to authors of stores.
_OF_STORES = re.compile(r"is_volatile|prepared_list_is_exclusive|compensa(ble|tion)_")
_LINE_LENGTH = 100

_Function = ast.FunctionDef | ast.AsyncFunctionDef
# For the name and the docstring of a method, the link to its description, and its signature there.
_Described = dict[tuple[str, str], tuple[str, str]]


@dataclass(frozen=True)
class Definition:
    """A statement that defines a name, the module that has it, and its docstring."""

    module: str
    node: ast.stmt
    doc: str


def pages() -> dict[Path, str]:
    """The text of each page."""
    texts = {}
    described: _Described = {}
    index = [f"# {INDEX.title}", "", _NOTICE, "", INDEX.about]
    for title, part in PARTS.items():
        index += [f"## {title}", "", "| subject | names |", "| --- | --- |"]
        for page in part:
            parts = [f"# {page.title}", _NOTICE, page.about, *_parts_of(page, described)]
            texts[DOCS / page.path] = "\n\n".join(filter(None, parts)) + "\n"
            names = dict.fromkeys(name.rpartition(".")[2] for name in page.names)
            path = INDEX.link_to(page.path)
            links = ", ".join(f"[`{name}`]({path}#{name.lower()})" for name in names)
            index.append(f"| [{page.title}]({path}) | {links} |")
        index.append("")
    return {**texts, DOCS / INDEX.path: "\n".join(index)}


def written() -> list[Path]:
    """The pages that an earlier run has written."""
    return [path for path in DOCS.rglob("*.md") if _NOTICE in path.read_text("utf-8")]


def _parts_of(page: Page, described: _Described) -> Iterator[str]:
    for name in page.names:
        module, _, short = name.rpartition(".")
        found = find(module, short)
        if found is None:
            raise LookupError(f"cannot find the definition of {name}")
        yield f"## {short}"
        members = members_of(found) if page.has_methods else {}
        declared = members.get("__init__", found).node
        is_shown = isinstance(declared, _Function)
        signature = f"\n\n{_signature(short, declared)}" if is_shown else ""
        yield f"```python\nfrom {module} import {short}{signature}\n```"
        yield _markdown(found.doc)
        public = {
            key: member
            for key, member in members.items()
            if not _HIDDEN.match(key) and not (".stores." in name and _OF_STORES.match(key))
        }
        methods = {key: it for key, it in public.items() if _is_method(it.node)}
        fields = [_field(key, it) for key, it in public.items() if key not in methods]
        yield "\n".join(["Members:", "", *fields]) if fields else ""
        if name == SERVICE:
            yield from _links_to_extensions(page)
            methods = {key: it for key, it in methods.items() if key not in EXTENSION_METHODS}
        yield from _methods(page, short, methods, described)
    if page.service_methods:
        module, _, short = SERVICE.rpartition(".")
        members = members_of(find(module, short))
        yield "## Methods of the service"
        yield from _methods(
            page, short, {it: members[it] for it in page.service_methods}, described
        )


def _links_to_extensions(page: Page) -> Iterator[str]:
    for other in (it for it in PAGES if it.service_methods):
        names = ", ".join(f"`{name}`" for name in other.service_methods)
        yield f"In the [{other.title}]({page.link_to(other.path)}#methods-of-the-service): {names}."


def _methods(
    page: Page, owner: str, methods: dict[str, Definition], described: _Described
) -> Iterator[str]:
    """Describe the methods of a class, and link to those that another class has described."""
    links, sections = [], []
    for name, method in methods.items():
        signature, link = _signature(name, method.node), f"{page.path}#{(owner + name).lower()}"
        first, same = described.setdefault((name, method.doc), (link, signature))
        if first != link and same == signature:
            links.append(f"[`{name}`]({page.link_to(first)})")
            continue
        elsewhere = f"See [its description]({page.link_to(first)})."
        text = _markdown(method.doc) if first == link else elsewhere
        sections += [f"### {owner}.{name}", f"```python\n{signature}\n```", text]
    yield f"Shared methods: {', '.join(links)}." if links else ""
    yield from sections


def find(module: str, name: str) -> Definition | None:
    """Follow imports to the definition of a name. Returns None if it is outside the package."""
    path = ROOT.joinpath("python", *module.split("."))
    files = [path / "__init__.py", path.with_suffix(".py"), path.with_suffix(".pyi")]
    file = next((it for it in files if it.exists()), None)
    if file is None:
        return None
    body = _statements(file)
    if found := _definitions(module, body).get(name):
        return found
    package = module.split(".") if file.stem == "__init__" else module.split(".")[:-1]
    for node in body:
        if isinstance(node, ast.ImportFrom):
            for alias in node.names:
                if (alias.asname or alias.name) == name:
                    parents = package[: len(package) - node.level + 1] if node.level else []
                    return find(".".join(filter(None, [*parents, node.module])), alias.name)
    return None


def members_of(found: Definition) -> dict[str, Definition]:
    """The members of a class, followed by the inherited ones."""
    if not isinstance(found.node, ast.ClassDef):
        return {}
    members = _definitions(found.module, _flattened(found.node.body))
    sections = dict(_SECTION.findall(found.doc + "\n"))
    for name, doc in _entries(sections.get("Attributes", "")):
        members[name] = Definition(found.module, members[name].node, doc)
    for base in found.node.bases:
        parent = find(found.module, ast.unparse(base).partition("[")[0])
        for name, inherited in (members_of(parent) if parent else {}).items():
            if name not in members and _is_placeholder(inherited.node):
                continue
            own = members.setdefault(name, inherited)
            members[name] = Definition(own.module, own.node, own.doc or inherited.doc)
    return members


def _is_placeholder(node: ast.stmt) -> bool:
    """Whether it is a default of `IStorageStore`, which stands for a method that a store lacks."""
    return isinstance(node, _Function) and "_missing" in map(ast.unparse, node.decorator_list)


@functools.cache
def _statements(file: Path) -> list[ast.stmt]:
    return _flattened(ast.parse(file.read_text("utf-8")).body)


def _flattened(body: list[ast.stmt]) -> list[ast.stmt]:
    """The statements, with those of both branches of an `if TYPE_CHECKING` in its place."""
    return [
        it
        for node in body
        for it in (node.body + node.orelse if isinstance(node, ast.If) else [node])
    ]


def _definitions(module: str, body: list[ast.stmt]) -> dict[str, Definition]:
    found: dict[str, Definition] = {}
    for node, following in zip(body, [*body[1:], None], strict=False):
        if isinstance(node, _Function | ast.ClassDef):
            if not any(ast.unparse(it).endswith(".setter") for it in node.decorator_list):
                found[node.name] = Definition(module, node, ast.get_docstring(node) or "")
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            has_doc = isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
            doc = inspect.cleandoc(str(following.value.value)) if has_doc else ""
            found[ast.unparse(target)] = Definition(module, node, doc)
    return found


def _is_method(node: ast.stmt) -> bool:
    return isinstance(node, _Function) and not any(
        ast.unparse(it).endswith("property") for it in node.decorator_list
    )


def _signature(name: str, node: _Function) -> str:
    given = node.args

    def parameter(arg: ast.arg, default: ast.expr | None = None, stars: str = "") -> str:
        return stars + ast.unparse(arg) + (f" = {ast.unparse(default)}" if default else "")

    positional = [*given.posonlyargs, *given.args]
    defaults = [None] * (len(positional) - len(given.defaults)) + given.defaults
    parts = list(map(parameter, positional, defaults))
    if given.posonlyargs:
        parts.insert(len(given.posonlyargs), "/")
    if given.vararg or given.kwonlyargs:
        parts.append(parameter(given.vararg, stars="*") if given.vararg else "*")
    parts += map(parameter, given.kwonlyargs, given.kw_defaults)
    if given.kwarg:
        parts.append(parameter(given.kwarg, stars="**"))
    if parts[:1] in (["self"], ["cls"]):
        del parts[: 2 if parts[1:2] == ["/"] else 1]
    start = f"async {name}" if isinstance(node, ast.AsyncFunctionDef) else name
    end = f" -> {ast.unparse(node.returns)}" if node.returns and node.name != "__init__" else ""
    line = f"{start}({', '.join(parts)}){end}"
    if len(line) <= _LINE_LENGTH:
        return line
    return "\n".join([f"{start}(", *(f"    {part}," for part in parts), f"){end}"])


def _field(name: str, member: Definition) -> str:
    node = member.node
    if isinstance(node, _Function):
        name += f": {ast.unparse(node.returns)}" if node.returns else ""
    elif isinstance(node, ast.AnnAssign):
        name += f": {ast.unparse(node.annotation)}"
        name += f" = {ast.unparse(node.value)}" if isinstance(node.value, ast.Constant) else ""
    return f"- `{name}`" + (f": {' '.join(member.doc.split())}" if member.doc else "")


def _entries(section: str) -> list[tuple[str, str]]:
    """The names in a section such as `Args`, each with its description."""
    return re.findall(r"^(\S+): (.*)", re.sub(r"\n +", " ", textwrap.dedent(section)), re.M)


def _markdown(doc: str) -> str:
    """Convert the sections of a docstring in Google's style."""

    def section(found: re.Match[str]) -> str:
        title, body = found[1], textwrap.dedent(found[2]).strip()
        if title == "Examples":
            return f"```pycon\n{body}\n```\n\n"
        if title == "Attributes":
            # They are listed with the other members.
            return ""
        if entries := _entries(found[2]):
            body = "\n".join(f"- `{name}`: {text}" for name, text in entries)
        return f"{'Arguments' if title == 'Args' else title}:\n\n{body}\n\n"

    return _SECTION.sub(section, doc + "\n").strip()


if __name__ == "__main__":
    current = pages()
    for old in written():
        old.unlink()
    for file, text in current.items():
        file.write_text(text, "utf-8")
