"""The pictures in docs/pictures are up to date and complete, and their example is right."""

import importlib.util
import re
import xml.etree.ElementTree as ElementTree
from pathlib import Path
from typing import Any

from twisted_kv.state_machine.configuration import shard_of

DOCS = Path(__file__).resolve().parents[2] / "docs"


def pictures() -> Any:
    spec = importlib.util.spec_from_file_location("draw", DOCS / "pictures" / "draw.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_pictures_are_up_to_date_and_used() -> None:
    pages = "".join(page.read_text() for page in DOCS.rglob("*.md"))
    drawn = pictures().drawn()
    assert {path.name for path in drawn} == {path.name for path in (DOCS / "pictures").glob("*.svg")}
    for path, text in drawn.items():
        assert path.read_text(encoding="utf-8") == text, "run python docs/pictures/draw.py"
        assert f"pictures/{path.name})" in pages


def test_pictures_are_self_contained_and_not_clipped() -> None:
    for text in pictures().drawn().values():
        root = ElementTree.fromstring(text)
        width, height = (float(root.attrib[name]) for name in ("width", "height"))
        assert "http" not in text.replace("http://www.w3.org/2000/svg", "")
        for element in root.iter():
            x, y = (float(element.attrib.get(name, 0)) for name in ("x", "y"))
            assert 0 <= x + float(element.attrib.get("width", 0)) <= width
            assert 0 <= y + float(element.attrib.get("height", 0)) <= height


def test_the_shard_of_the_example_key() -> None:
    text = pictures().configurations().text()
    [key] = re.findall(r">key (.+?)<", text)
    assert f">shard {shard_of(key, 8)}<" in text
