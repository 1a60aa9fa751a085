"""A real headless browser for tests.

`loaded` returns a page after it has loaded; `open_browser` is for interactive tests. Invariant: no
browser process or profile is left behind.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from playwright.sync_api import Browser

_SECONDS_MAX = 120
_OPTIONS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--disable-dev-shm-usage",
    "--disable-extensions",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
)


def find_chromium() -> str | None:
    """Return the path of the browser's executable."""
    return shutil.which("chromium") or shutil.which("chromium-browser")


def _is_root() -> bool:
    """Chromium's sandbox does not work for root."""
    return os.geteuid() == 0


def loaded(page: Path, profile: Path, *options: str) -> str:
    """Return the document as HTML, after the page has loaded.

    `profile` is an empty folder for the browser's files.
    """
    program = find_chromium()
    assert program is not None, "chromium is not installed"
    command = [
        program,
        *_OPTIONS,
        *(["--no-sandbox"] if _is_root() else []),
        f"--user-data-dir={profile}",
        *options,
        "--dump-dom",
        page.as_uri(),
    ]
    # Use a new session, so that a hung browser can be killed with all of its processes.
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as browser:
        try:
            shown, said = browser.communicate(timeout=_SECONDS_MAX)
        except BaseException:
            os.killpg(browser.pid, signal.SIGKILL)
            raise
    assert browser.returncode == 0, said[-2000:]
    return shown


@contextmanager
def open_browser() -> Iterator[Browser]:
    """A browser that a test drives, with a new and empty profile.

    Each context acts as a separate user, with its own cookies and storage.
    """
    from playwright.sync_api import sync_playwright

    program = find_chromium()
    assert program is not None, "chromium is not installed"
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=program, chromium_sandbox=not _is_root(), args=list(_OPTIONS)
        )
        try:
            yield browser
        finally:
            browser.close()
