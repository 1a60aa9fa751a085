"""Runs examples/original_interface.ipynb in a real kernel."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

from suite import ROOT


async def run_notebook(config: Path | str) -> dict[str, str]:
    """Return the output of each cell, preferably as HTML, by the name of its last call."""
    import nbformat
    from nbclient import NotebookClient

    source = ROOT / "examples" / "original_interface.ipynb"
    notebook: Any = nbformat.read(source, as_version=4)  # type: ignore[no-untyped-call]
    # Jupyter starts a kernel in its notebook's folder.
    resources = {"metadata": {"path": str(source.parent)}}
    client = NotebookClient(notebook, timeout=120, startup_timeout=120, resources=resources)
    await client.async_execute(env={**os.environ, "DEPLOYMENT": str(config)})
    shown = {}
    for cell in notebook.cells:
        for output in cell.get("outputs", ()):
            assert "data" in output, output
            line = cell.source.splitlines()[-1]
            name = (re.findall(r"deployment\.(\w+)", line) or re.findall(r"(\w+)\(", line))[-1]
            text = output.data.get("text/html", output.data["text/plain"])
            shown[name] = shown.get(name, "") + text
    return shown
