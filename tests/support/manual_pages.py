"""The pages of the manual by their names, which are unique among its parts."""

from pathlib import Path

PAGE_FILES = {file.stem: file for file in (Path(__file__).resolve().parents[2] / "docs").glob("*/*.md")}
AUTODOC = PAGE_FILES["api"].with_name("autodoc.inc").read_text()
"""The Sphinx directives of the API page, which list all public names."""


def page_text(name: str) -> str:
    """Return the Markdown of a page."""
    return PAGE_FILES[name].read_text()
