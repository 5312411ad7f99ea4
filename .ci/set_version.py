"""Writes a version into all files that name it: ``python .ci/set_version.py 0.3.0``, or ``0.4.0.dev0``."""

import re
import sys
from datetime import date
from pathlib import Path

VERSION = "twisted_kv/_version.py"
KUBERNETES = "docs/deploy/kubernetes/kustomization.yaml"
FORMATS = "tests/repository/test_release.py"
LEVELS = "twisted_kv/state_machine/feature_level.py"
NEWS = "NEWS.md"


def set_version(root: Path, version: str) -> None:
    """Give the version the formats of the previous one, and a section of the news. A release also gets its day."""

    def replace(file: str, pattern: str, replacement: str) -> None:
        text = re.sub(pattern, replacement, (root / file).read_text(), count=1, flags=re.MULTILINE)
        (root / file).write_text(text)

    if f'    "{version}": {{' in (root / FORMATS).read_text():
        sys.exit(f"The version {version} was used before: see FORMATS in {FORMATS}.")
    number, is_unreleased, _ = version.partition(".dev")
    replace(VERSION, r'^__version__ = ".*"', f'__version__ = "{version}"')
    replace(KUBERNETES, r"newTag: .*", f"newTag: {version}")
    replace(FORMATS, r'^(    "[^"]+": )(\{"feature level.*\n)\}', rf'\1\2    "{version}": \2}}')
    heading = f"## {number} ({'not released' if is_unreleased else date.today()})\n\n"
    replace(NEWS, r"^## \S+ \(not released\)\n\n|^(?=## )", heading)
    if not is_unreleased:
        replace(LEVELS, r"is in no release yet", f"is that of version {version}")


if __name__ == "__main__":
    if len(sys.argv) != 2 or not re.fullmatch(r"\d+\.\d+\.\d+(\.dev\d+)?", sys.argv[1]):
        sys.exit(__doc__)
    set_version(Path(__file__).resolve().parent.parent, sys.argv[1])
