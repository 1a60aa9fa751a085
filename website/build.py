"""Builds the documentation's site into `target/site`: `make site`.

The generator reads a copy of `docs/` with pages that only the site has: one for each example,
an API reference with cross-references, and an index of the decisions. For LLMs it adds `llms.txt`,
and every page as Markdown. The build fails if a link is broken, or if a page would load anything
from another host.
"""

from __future__ import annotations

import ast
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from reference import (
    BEGINNING,
    EXTENSION_METHODS,
    PAGES,
    PARTS,
    SERVICE,
    STORE_INTERFACE,
    STORE_INTERNALS,
)

ROOT = Path(__file__).parents[1]
DOCS = ROOT / "docs"
EXAMPLES = ROOT / "examples"
SOURCE = ROOT / "target" / "site-source"
SITE = ROOT / "target" / "site"

_FOLDERS = {
    "learn": "Learn",
    "how-to": "How to",
    "reference": "Reference",
    "operate": "Operate",
    "extensions": "Extensions",
    "internals": "Internals",
}
_LOADED = re.compile(
    r"""<(?:script|img|iframe|source|video|audio|embed)\b[^>]*\s(?:src|srcset)=["']?(?:https?:)?//"""
    r"""|<link\b(?=[^>]*\brel=["']?(?:stylesheet|preload|preconnect|icon))"""
    r"""[^>]*href=["']?(?:https?:)?//"""
    r"""|@import\s+(?:url\()?["']?(?:https?:)?//|\burl\(["']?(?:https?:)?//"""
)
_NO_METHODS = """
    options:
      members: false
      inherited_members: false"""
_OF_STORES = f"""
    options:
      filters: ["!^_", "!^for_service$", "!^({STORE_INTERFACE}|{STORE_INTERNALS})"]
"""
_OF_SERVICE = f"""
    options:
      filters: ["!^_", "!^({"|".join(EXTENSION_METHODS)})$"]
"""


def main() -> int:
    """Prepare, build and check."""
    shutil.rmtree(SOURCE, ignore_errors=True)
    shutil.rmtree(SITE, ignore_errors=True)
    shutil.copytree(DOCS, SOURCE / "docs")
    config = SOURCE / "zensical.toml"
    settings = (ROOT / "website" / "zensical.toml").read_text("utf-8")
    config.write_text(settings.replace("nav = []", f"nav = {menu()}"), "utf-8")
    for path in (SOURCE / "docs").rglob("*.md"):
        page = path.relative_to(SOURCE / "docs")
        path.write_text(_as_the_generator_reads(path.read_text("utf-8"), page), "utf-8")
    for name, text in {**examples(), **api(), **decisions()}.items():
        path = SOURCE / "docs" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, "utf-8")
    command = [sys.executable, "-m", "zensical", "build", "--strict", "--config-file", str(config)]
    if code := subprocess.run(command, check=False).returncode:
        return code
    shutil.move(SOURCE / "site", SITE)
    for path in DOCS.rglob("*.md"):
        shutil.copy(path, SITE / path.relative_to(DOCS))
    about = (ROOT / "llms.txt").read_text("utf-8").partition("\n## ")[0]
    (SITE / "llms.txt").write_text(about + "\n" + "\n".join(index_for_programs()), "utf-8")
    loads = list(_loaded_from_elsewhere())
    print("\n".join(loads) or f"built {SITE.relative_to(ROOT)}")
    return 1 if loads else 0


def menu() -> str:
    """The pages by folder, in the order of the index, as TOML."""
    pages = _pages_in("README.md")
    parts = ['{ "Home" = "README.md" }']
    for folder, title in _FOLDERS.items():
        entries = [f'"{page}"' for page in pages if page.startswith(f"{folder}/")]
        if folder == "learn":
            entries.append('{ "Examples" = "examples/README.md" }')
        if folder == "reference":
            names = ["README", *(page.name for page in PAGES)]
            own = ", ".join(f'"reference/api/{name}.md"' for name in names)
            entries.remove('"reference/api/README.md"')
            entries.insert(0, f'{{ "API reference" = [{own}] }}')
        if folder == "extensions":
            entries = [_menu_of_extension(entry.strip('"')) for entry in entries]
        if folder == "internals":
            entries.append('{ "Decisions" = "internals/decisions/README.md" }')
        parts.append(f'{{ "{title}" = [{", ".join(entries)}] }}')
    return f"[{', '.join(parts)}]"


def _menu_of_extension(index: str) -> str:
    title = (DOCS / index).read_text("utf-8").splitlines()[0].lstrip("# ")
    pages = ", ".join(f'"{page}"' for page in [index, *_pages_in(index)])
    return f'{{ "{title}" = [{pages}] }}'


def _pages_in(index: str) -> list[str]:
    """The pages in or below the folder of an index that it links to, each once."""
    links = re.findall(r"\]\(([\w/-]+\.md)\)", (DOCS / index).read_text("utf-8"))
    return [Path(index).parent.joinpath(link).as_posix() for link in dict.fromkeys(links)]


def index_for_programs() -> Iterator[str]:
    """The indexes as lists of links, each with its purpose."""
    heading = ""
    for index in [DOCS / "README.md", *sorted(DOCS.glob("extensions/*/README.md"))]:
        folder = index.parent.relative_to(DOCS)
        for line in index.read_text("utf-8").splitlines():
            if line.startswith("#"):
                heading = f"\n## {line.lstrip('# ')}\n\n"
            purpose, _, links = line.strip("| ").partition(" | ")
            for title, page in re.findall(r"\[([^]]+)\]\(([\w/-]+\.md)\)", links):
                yield f"{heading}- [{title}]({(folder / page).as_posix()}): {purpose}"
                heading = ""


def examples() -> dict[str, str]:
    """A page for each example, starting with its docstring; notebooks are downloads."""
    pages = {}
    index = ["# Examples", "", "| example | shows |", "| --- | --- |"]
    for path in sorted(EXAMPLES.glob("*.py")):
        program = path.read_text("utf-8")
        about = ast.get_docstring(ast.parse(program)) or ""
        pages[f"examples/{path.stem}.md"] = f"# {path.name}\n\n{about}\n\n```python\n{program}```\n"
        index.append(f"| [{path.name}]({path.stem}.md) | {about.splitlines()[0]} |")
    for folder in sorted({path.parent for path in EXAMPLES.glob("*/*.py")}):
        files = [
            f"## {path.name}\n\n```python\n{path.read_text('utf-8')}```\n"
            for path in sorted(folder.glob("*.py"))
        ]
        pages[f"examples/{folder.name}.md"] = "\n".join([f"# {folder.name}\n", *files])
        index.append(f"| [{folder.name}]({folder.name}.md) | An application of several files. |")
    for path in sorted(EXAMPLES.glob("*.ipynb")):
        pages[f"examples/{path.name}"] = path.read_text("utf-8")
        index.append(f"| [{path.name}]({path.name}) | A notebook to download. |")
    return {**pages, "examples/README.md": "\n".join([*index, ""])}


def api() -> dict[str, str]:
    """The pages that replace those of `api_pages.py` on the site, where types become links."""
    pages = {}
    for page in PAGES:
        parts = [f"# {page.title}", page.about]
        parts += [f"::: {SERVICE}.{name}" for name in page.service_methods]
        for name in page.names + page.only_listed:
            options = _OF_SERVICE if name == SERVICE else "" if page.has_methods else _NO_METHODS
            parts.append(f"::: {name}{_OF_STORES if '.stores.' in name else options}")
        pages[f"reference/api/{page.name}.md"] = "\n\n".join([*parts, ""])
    index = ["# API reference", "", BEGINNING]
    for title, part in PARTS.items():
        index += [f"| {title} | names |", "| --- | --- |"]
        for page in part:
            names = ", ".join(f"`{name.rpartition('.')[2]}`" for name in page.names)
            index.append(f"| [{page.title}]({page.name}.md) | {names} |")
        index.append("")
    return {**pages, "reference/api/README.md": "\n".join(index)}


def decisions() -> dict[str, str]:
    """The index of the decisions, by their titles."""
    lines = ["# Decisions", ""]
    for path in sorted((DOCS / "internals" / "decisions").glob("*.md")):
        title = path.read_text("utf-8").splitlines()[0].lstrip("# ")
        lines.append(f"- [{title}]({path.name})")
    return {"internals/decisions/README.md": "\n".join([*lines, ""])}


def _as_the_generator_reads(text: str, page: Path) -> str:
    """Redirect links to examples and folders to their generated pages, and indent lists."""
    up = "../" * (len(page.parts) - 1)
    text = re.sub(
        r"\]\((?:\.\./)+examples/([\w.]+?)(?:\.py)?\)",
        lambda link: f"]({up}examples/{link[1]}{'' if link[1].endswith('.ipynb') else '.md'})",
        text,
    )
    text = re.sub(r"(api/([\w-]+)\.md)#(\w+)\)", _link_to_api, text)
    # The site has no page for the other files of the repository.
    outside = r"(?:benches|crates|packaging|python|tests)/|CONTRIBUTING"
    text = re.sub(rf"\[([^]]+)\]\((?:\.\./)+((?:{outside})[^)]+)\)", r"\1 (`\2`)", text)
    text = re.sub(r"\]\(((?:[\w.]+/)*decisions/)\)", r"](\1README.md)", text)
    return "\n".join([*_indented(text.splitlines()), ""])


def _link_to_api(link: re.Match[str]) -> str:
    """On the site, the anchor of a class or a method is its qualified name."""
    (page,) = (it for it in PAGES if it.name == link[2])
    text = (DOCS / "reference" / link[1]).read_text("utf-8")
    headings = {it.replace(".", "").lower(): it for it in re.findall(r"^##+ (.+)", text, re.M)}
    owner, dot, method = headings[link[3]].partition(".")
    name = next(it for it in (*page.names, SERVICE) if it.endswith(f".{owner}"))
    return f"{link[1]}#{name}{dot}{method})"


def _indented(lines: list[str]) -> Iterator[str]:
    """Indent nested list content by 4 spaces, and unescape `|` in code spans."""
    # Where the text of each open list item begins.
    items: list[int] = []
    is_code = False
    for line in lines:
        text = line.lstrip(" ")
        indent = len(line) - len(text)
        if text and not is_code:
            while items and indent < items[-1]:
                items.pop()
        inner = line[items[-1] if items else 0 :]
        if text.startswith("|") and not is_code:
            inner = re.sub(r"`[^`]+`", lambda code: code[0].replace("\\|", "|"), inner)
        yield "    " * len(items) + inner if text else ""
        if text.startswith("```"):
            is_code = not is_code
        marker = re.match(r"(?:[-*]|\d+\.) +", text)
        if marker and not is_code:
            items.append(indent + len(marker[0]))


def _loaded_from_elsewhere() -> Iterator[str]:
    for path in [*SITE.rglob("*.html"), *SITE.rglob("*.css")]:
        if found := _LOADED.search(path.read_text("utf-8")):
            yield f"{path.relative_to(SITE)} loads from another host: {found[0]}"


if __name__ == "__main__":
    sys.exit(main())
