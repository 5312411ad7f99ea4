"""Lets the tests import the helpers for real hosts and other processes."""

import sys
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parent.parent / folder) for folder in ("hosts", "processes")]
