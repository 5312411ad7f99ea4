"""Starts Chromium without a window, through playwright, and without background connections."""

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

NAMES = ("chromium", "chromium-browser", "google-chrome")
FLAGS = (
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
)


def chromium() -> str | None:
    """Return the path of Chromium, if it is installed."""
    return os.environ.get("CHROMIUM") or next(filter(None, map(shutil.which, NAMES)), None)


def missing() -> str | None:
    """Return what is not installed, or None."""
    if chromium() is None:
        return "Chromium is missing: apt-get install chromium, or set CHROMIUM=PATH"
    try:
        import playwright.sync_api  # noqa: F401
    except ImportError:
        return "playwright is missing: python -m pip install 'twisted-kv[console]'"
    return None


@contextmanager
def opened() -> Iterator[Any]:
    """Start a browser with an empty profile."""
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium(), headless=True, args=list(FLAGS))
        try:
            yield browser
        finally:
            browser.close()


if __name__ == "__main__":  # run before ``tox -e console``, where no test may be skipped
    sys.exit(missing())
