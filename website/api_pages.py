"""Writes the API reference in `docs/reference/api` from the docstrings: `make docs`.

These pages can be read in the repository, without building the site. The sources are parsed
instead of imported, so the result depends neither on the engine nor on installed frameworks.
A text that several classes share is printed once, and linked to from the others.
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

from reference import (
    BEGINNING,
    EXTENSION_METHODS,
    PAGES,
    PARTS,
    SERVICE,
    STORE_INTERFACE,
    STORE_INTERNALS,
    Page,
)

ROOT = Path(__file__).parents[1]
FOLDER = ROOT / "docs" / "reference" / "api"

_NOTICE = "<!-- `make docs` writes this page from the docstrings. -->"
_SECTION = re.compile(
    r"^(Args|Attributes|Raises|Returns|Yields|Examples):\n((?:(?: .*)?\n)+)", re.M
)
_HIDDEN = re.compile(r"_|(from_engine|for_service)$")
_OF_STORES = re.compile(f"{STORE_INTERFACE}|{STORE_INTERNALS}")
# These classes implement `IStorageStore` without adding to what it says.
_WRAPPERS = ("StagedStore", "HttpStore", "Participant", "TaskStore")
# A paragraph or an argument with more words than this is printed only once.
REPEATED_WORDS_MAX = 25
# A field with no more words than this is as quick to read as a link to it.
_SHORT_FIELD_WORDS = 12
_PARAGRAPH = re.compile(r"(?P<code>```(?s:.*?)```)|(?P<argument>- `\S+`: ).*|.+(?:\n.+)*")
_LINE_LENGTH = 100

_Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True)
class Definition:
    """A statement that defines a name, the module that has it, and its docstring."""

    module: str
    node: ast.stmt
    doc: str


def pages() -> dict[str, str]:
    """The text of each page, by file name."""
    texts = {}
    writer = _Writer()
    index = ["# API reference", "", _NOTICE, "", BEGINNING]
    for title, part in PARTS.items():
        index += [f"| {title} | names |", "| --- | --- |"]
        for page in part:
            parts = [f"# {page.title}", _NOTICE, page.about, *writer.parts_of(page)]
            texts[f"{page.name}.md"] = "\n\n".join(filter(None, parts)) + "\n"
            names = dict.fromkeys(name.rpartition(".")[2] for name in page.names)
            links = ", ".join(f"[`{name}`]({page.name}.md#{name.lower()})" for name in names)
            index.append(f"| [{page.title}]({page.name}.md) | {links} |")
        index.append("")
    return {**texts, "README.md": "\n".join(index)}


def _definition_of(name: str) -> Definition:
    module, _, short = name.rpartition(".")
    if found := find(module, short):
        return found
    raise LookupError(f"cannot find the definition of {name}")


def _link(page: Page, heading: str) -> str:
    return f"{page.name}.md#{heading.replace('.', '').lower()}"


def _is_shown(name: str, member: str) -> bool:
    if ".stores." in name and _OF_STORES.match(member):
        return False
    is_interface = name.endswith(_WRAPPERS) and re.match(STORE_INTERFACE, member)
    return not is_interface and not _HIDDEN.match(member)


class _Writer:
    """Writes the pages in their order, and remembers where each text was first printed."""

    def __init__(self) -> None:
        # For each definition, the page and the name of its section.
        self._homes: dict[ast.stmt, tuple[Page, str]] = {}
        for page in PAGES:
            for name in page.names:
                self._homes.setdefault(_definition_of(name).node, (page, name))
        # For the name and the docstring of a member, its link, and its declaration there.
        self._members: dict[tuple[str, str], tuple[str, str]] = {}
        # For each long paragraph or argument, a link to the section that has it.
        self._paragraphs: dict[str, str] = {}

    def parts_of(self, page: Page) -> Iterator[str]:
        """The paragraphs of a page, some of which are empty."""
        if page.only_listed:
            names = ", ".join(f"`{name.rpartition('.')[2]}`" for name in page.only_listed)
            yield f"Besides the classes below, the module has {names}."
        service = members_of(_definition_of(SERVICE))
        methods = {name: service[name] for name in page.service_methods}
        yield from self._methods(page, SERVICE.rpartition(".")[2], methods)
        for name in page.names:
            yield from self._section(page, name)

    def _section(self, page: Page, name: str) -> Iterator[str]:
        module, _, short = name.rpartition(".")
        found = _definition_of(name)
        yield f"## {short}"
        home, first = self._homes[found.node]
        if (home, first) != (page, name):
            yield f"```python\nfrom {module} import {short}\n```"
            yield f"This is [`{first}`]({_link(home, short)})."
            return
        members = members_of(found) if page.has_methods else {}
        base = self._base_of(found) if page.has_methods else None
        # An exception lists only what it adds to its base. The page of errors has its codes.
        if base and "default_code" in members:
            known = members_of(base)
            members = {
                key: it
                for key, it in members.items()
                if it != known.get(key) and not key.startswith("default_")
            }
        declared = members.get("__init__", found).node
        signature = f"\n\n{_signature(short, declared)}" if isinstance(declared, _Function) else ""
        yield f"```python\nfrom {module} import {short}{signature}\n```"
        if base:
            home, first = self._homes[base.node]
            heading = first.rpartition(".")[2]
            yield f"Base class: [`{heading}`]({_link(home, heading)})."
        yield self._once(page, short, _markdown(found.doc))
        public = {key: it for key, it in members.items() if _is_shown(name, key)}
        methods = {key: it for key, it in public.items() if _is_method(it.node)}
        yield from self._fields(
            page, short, {k: it for k, it in public.items() if k not in methods}
        )
        if name == SERVICE:
            for other in (it for it in PAGES if it.service_methods):
                names = ", ".join(f"`{name}`" for name in other.service_methods)
                yield f"In the [{other.title}]({other.name}.md): {names}."
            methods = {key: it for key, it in methods.items() if key not in EXTENSION_METHODS}
        yield from self._methods(page, short, methods)

    def _base_of(self, found: Definition) -> Definition | None:
        """The nearest base class that has a section."""
        for base in getattr(found.node, "bases", ()):
            parent = find(found.module, ast.unparse(base).partition("[")[0])
            if parent and (parent.node in self._homes or (parent := self._base_of(parent))):
                return parent
        return None

    def _fields(self, page: Page, owner: str, fields: dict[str, Definition]) -> Iterator[str]:
        """List the fields of a class, and link to those that another class has described."""
        lines, links, link = [], [], _link(page, owner)
        for name, field in fields.items():
            first, _ = self._members.setdefault((name, field.doc), (link, ""))
            if first != link and len(field.doc.split()) > _SHORT_FIELD_WORDS:
                links.append(f"[`{name}`]({first})")
            else:
                lines.append(_field(name, field))
        yield "\n".join(["Members:", "", *lines]) if lines else ""
        yield f"Shared members: {', '.join(links)}." if links else ""

    def _methods(self, page: Page, owner: str, methods: dict[str, Definition]) -> Iterator[str]:
        """Describe the methods of a class, and link to those that another class has described."""
        links, sections = [], []
        for name, method in methods.items():
            heading, signature = f"{owner}.{name}", _signature(name, method.node)
            link = _link(page, heading)
            first, same = self._members.setdefault((name, method.doc), (link, signature))
            if first != link and same == signature:
                links.append(f"[`{name}`]({first})")
                continue
            is_new = first == link
            text = _markdown(method.doc) if is_new else f"See [its description]({first})."
            text = self._once(page, heading, text)
            sections += [f"### {heading}", f"```python\n{signature}\n```", text]
        yield f"Shared methods: {', '.join(links)}." if links else ""
        yield from sections

    def _once(self, page: Page, heading: str, text: str) -> str:
        """Replace the long paragraphs and arguments that were printed before by links."""
        here = f"[`{heading}`]({_link(page, heading)})"

        def replace(found: re.Match[str]) -> str:
            words = found[0].split()
            first = self._paragraphs.setdefault(" ".join(words), here)
            if first == here or len(words) <= REPEATED_WORDS_MAX or found["code"]:
                return found[0]
            return (
                f"{found['argument']}As in {first}." if found["argument"] else f"See also {first}."
            )

        return _PARAGRAPH.sub(replace, text)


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
    FOLDER.mkdir(exist_ok=True)
    for old in FOLDER.glob("*.md"):
        old.unlink()
    for file_name, text in pages().items():
        (FOLDER / file_name).write_text(text, "utf-8")
