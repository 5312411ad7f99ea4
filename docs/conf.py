"""How the documents are built: ``tox -e docs``."""

import gc
import re
from pathlib import Path

project = "twisted-kv"
# From the one place where it stands, whichever version is installed beside it; what it is made of must be there.
_VERSION = (Path(__file__).parent.parent / "twisted_kv" / "_version.py").read_text()
[release] = [version] = re.findall(r'^__version__ = "(.+)"$', _VERSION, re.MULTILINE)
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
autodoc_member_order = "bysource"
autodoc_typehints_format = "short"
autodoc_preserve_defaults = True
python_use_unqualified_type_names = True
html_theme = "furo"
exclude_patterns = ["_build"]
myst_heading_anchors = 3


def setup(app: object) -> None:
    """Collect no garbage: the trees of the pages stay until the end, and searching them takes a third of the time."""
    gc.disable()
