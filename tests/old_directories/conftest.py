"""Lets the tests import the helpers for real hosts."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent / "hosts"))
