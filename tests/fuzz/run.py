"""Feeds random input to everything that reads untrusted data: ``python -m tests.fuzz.run`` (README.md)."""

import sys

from tests.fuzz.fuzzer_cli import main

if __name__ == "__main__":
    sys.exit(main())
